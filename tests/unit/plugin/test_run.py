"""A program that calls ``train()`` sees the lines of the command, and may have them elsewhere or not at all."""

from __future__ import annotations

import logging
import sys

import pytest

from monarch_titan.config.loader import load
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.plugin import api, run
from tests.support import ROOT
from tests.support.faulty_run import run_with_a_fault

LOCAL = ROOT / "configs" / "local.toml"


@pytest.fixture
def config(tmp_path, monkeypatch):
    """That of a run which only tells its story."""

    def train(config, observers):
        summary = RunSummary()
        for event in run_with_a_fault():
            for observer in [summary, *observers]:
                observer(event)
        return summary

    monkeypatch.setattr(api, "_train", train)
    return load(LOCAL, f"dump_folder={tmp_path}")


def test_program_shows_the_lines_of_the_command_on_stderr(config, capfd, monkeypatch):
    monkeypatch.setattr(sys, "stderr", sys.__stderr__)  # as outside of pytest
    assert api.train(config).status == "succeeded"
    printed = capfd.readouterr()
    assert printed.out == "", "a program may print what others read"
    assert "replica 0 step 20/40, loss 7.0000" in printed.err
    assert "succeeded after 24.0 s" in printed.err


def test_program_with_observers_or_quiet_shows_nothing(config, capfd):
    seen = []
    assert api.train(config, observers=(seen.append,)).outer_steps == 2
    assert len(seen) == len(list(run_with_a_fault()))
    api.train(config, quiet=True)
    assert capfd.readouterr() == ("", "")


def test_failure_reaches_the_program_after_the_report(config, capfd, monkeypatch):
    def train(config, observers):
        for event in list(run_with_a_fault())[:-1]:
            observers[0](event)
        raise run.RunFailed("1 of 3 replicas left, 2 needed")

    monkeypatch.setattr(api, "_train", train)
    with pytest.raises(run.RunFailed, match="1 of 3 replicas left"):
        api.train(config)
    assert "Files in" in capfd.readouterr().err


def test_load_keeps_remarks_on_defaults_out_of_a_programs_log(tmp_path):
    """TorchTitan warned eight times that a default of its own had no effect."""
    told = []
    handler = logging.Handler()
    handler.emit = lambda record: told.append(record.getMessage())
    before = list(logging.getLogger().handlers), list(logging.getLogger().filters)
    logging.getLogger().addHandler(handler)
    try:
        load(LOCAL, f"dump_folder={tmp_path}")
    finally:
        logging.getLogger().removeHandler(handler)
    assert [line for line in told if "initial_load_model_only" in line] == []
    assert (logging.getLogger().handlers, logging.getLogger().filters) == before
