"""Every shell block of the documentation has valid commands, and either runs in a test or states why it cannot."""

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.checks import check
from monarch_titan.config.loader import find, load_given
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from tests.support.shell_blocks import PAGES, Block, write_inputs, write_toml


@pytest.fixture
def load_commands(tmp_path, monkeypatch):
    """Return a function that parses a block's ``monarch-titan`` commands and checks their options at full size."""

    def load_only(_, options):
        source = getattr(options, "config", None) or getattr(options, "name", None)
        if source or getattr(options, "model", None):
            check(config := load_given(find(source, options.overrides)).config, files=False)
            if str(getattr(options, "file", "")).endswith(".toml"):  # recipes copy
                (tmp_path / options.file).write_text(to_toml(config))

    def load_commands(block):
        write_toml(tmp_path, block)
        for words in block.commands():
            for program in {"monarch-titan", "monarch_titan"} & set(words[:-1]):
                main([word for word in words[words.index(program) + 1 :] if word != "$@"])

    write_inputs(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("monarch_titan.cli.main.guarded", load_only)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    return load_commands


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_commands_parse_and_their_options_load(page, load_commands):
    for block in PAGES[page]:
        load_commands(block)


@pytest.mark.parametrize(
    ("command", "error"),
    [("train llama3_debug training.stepz=1", ConfigError), ("train no.toml", ConfigError), ("stop -x run", SystemExit)],
)
def test_wrong_command_is_found_in_an_excused_block(command, error, load_commands):
    with pytest.raises(error):
        load_commands(Block(f"true && monarch-titan {command} | cat  # it's wrong\n", excused=True))
