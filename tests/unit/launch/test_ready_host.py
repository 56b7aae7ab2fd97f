"""The controller's handle on a connected host."""

import asyncio
from unittest.mock import Mock

from monarch_titan.launch.agents.ready_host import ReadyHost


def test_two_callers_get_the_exit_code_of_one_process():
    async def ask_twice():
        host = ReadyHost(
            name="a", hostname="a", connection=Mock(), devices=[], address="", port=0, start=[], probe=Mock()
        )
        codes = asyncio.gather(host.exit_code(7), host.exit_code(7))
        await asyncio.sleep(0)
        host.record_exit(7, -9)
        return await codes, host.exits

    assert asyncio.run(ask_twice()) == ([-9, -9], {})
