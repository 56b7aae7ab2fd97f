"""The page of a run in a real browser: everybody can use it, and what a run has written is only text there."""

from __future__ import annotations

import dataclasses
import subprocess
import sys
import urllib.error
import urllib.request

import pytest
from playwright.sync_api import expect

from monarch_titan.control.events import HostsChanged, ReplicaFailed, to_json
from tests.support.faulty_run import START, run_with_a_fault

pytestmark = pytest.mark.slow


def write(folder, events):
    (folder / "events.jsonl").write_text("".join(f"{to_json(event)}\n" for event in events))


@pytest.mark.not_in_ci
def test_everything_can_be_reached_by_the_keyboard_and_read_in_the_dark(tmp_path, page, serve, violations):
    down = HostsChanged(time=START, hosts=["node7"], state="down", reason="no answer")
    write(tmp_path, [*run_with_a_fault(), down])
    page.goto(serve(tmp_path))
    expect(page.locator("#hosts tr.bad")).to_contain_text("no answer")
    expect(page.locator("#hours")).to_contain_text("lost work")
    for _ in range(20):
        page.keyboard.press("Tab")
        if page.evaluate("document.activeElement.id").startswith("mark-"):
            break
    page.keyboard.press("Enter")
    expect(page.get_by_text("Replica 1 rank 1 failed 17.3 s into the run")).to_be_visible()
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        assert violations(page) == {}, scheme


def test_what_a_replica_prints_stays_text(tmp_path, page, serve):
    evil = "</script><img src=x onerror=document.title='evil'><script>document.title='evil'</script><!--"
    events = [
        dataclasses.replace(event, cause=evil, last_lines=[evil]) if isinstance(event, ReplicaFailed) else event
        for event in run_with_a_fault()
    ]
    write(tmp_path, events)
    (tmp_path / "replica_1").mkdir()
    (tmp_path / "replica_1" / "rank_1.log").write_text(evil)
    report = tmp_path / "report.html"
    subprocess.run([sys.executable, "-m", "monarch_titan", "report", str(tmp_path), "-o", str(report)], check=True)
    for address in (report.as_uri(), serve(tmp_path)):
        page.goto(address)
        page.get_by_text("Replica 1 after").click()
        expect(page.locator("pre")).to_have_text(evil)
        assert "evil" not in page.title()
    page.get_by_text("Current end of its log").click()
    expect(page.locator("body")).to_have_text(evil)


def test_every_route_needs_the_token_of_the_printed_url(tmp_path, serve):
    write(tmp_path, run_with_a_fault())
    (tmp_path / "replica_0").mkdir(exist_ok=True)
    (tmp_path / "replica_0/rank_0.log").write_text("private")
    url, other = serve(tmp_path), serve(tmp_path)
    server, token = url.rstrip("/").rsplit("/", 1)

    def status(address):
        try:
            # As through ssh -L, whose end has another port.
            with urllib.request.urlopen(urllib.request.Request(address, headers={"Host": "localhost:9"})) as answer:
                return answer.status
        except urllib.error.HTTPError as error:
            return error.code

    for route in ("", "state", "logs/replica_0/rank_0.log"):
        assert status(url + route) == 200
        for wrong in ("", f"{token[:-1]}/", "%C3%A4/", other.split("/", 3)[3]):
            assert status(f"{server}/{wrong}{route}") == 403
    assert status(url.rstrip("/")) == 200
