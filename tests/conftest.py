"""Setup for all tests, and the browser fixtures for the page of a run."""

from __future__ import annotations

import atexit
import gc
import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support import REAL_GPU

pytest_plugins = ["tests.support.selection"]

if REAL_GPU not in os.environ:  # the tests must not depend on this host's GPUs
    os.environ["CUDA_VISIBLE_DEVICES"] = "-1"
    os.environ.pop("HIP_VISIBLE_DEVICES", None)  # ROCm would prefer it


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Hide the imported libraries from the garbage collector: each pass over them takes half a second."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        atexit.register(gc.unfreeze)  # or Triton reports its objects as leaked
        gc.set_threshold(100_000)
        gc.enable()
        if (torch := sys.modules.get("torch")) is not None:
            torch.set_num_threads(1)  # on small tensors, further threads only spin


@pytest.fixture(scope="session")
def warm_process():
    """Start commands as forks of a process that has imported TorchTitan."""
    from tests.support.runs import warm

    warm.start()
    yield
    warm.stop()


@pytest.fixture
def browser():
    """Chromium, as users' machines have it."""
    from playwright.sync_api import sync_playwright

    found = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    if found is None:
        pytest.skip("needs Chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=found)
        yield browser
        browser.close()


@pytest.fixture
def page(browser):
    """A page that fails with whatever the browser complains of."""
    page, complaints = browser.new_page(), []
    page.on("console", lambda message: complaints.append(message.text))
    page.on("pageerror", lambda error: complaints.append(str(error)))
    yield page
    assert complaints == []


@pytest.fixture
def serve():
    """Return a function that serves the dashboard of a folder and returns its address."""
    processes = []

    def serve(folder):
        command = [sys.executable, "-m", "monarch_titan", "dashboard", str(folder), "--port", "0"]
        processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        return re.search(r"http://\S+", processes[-1].stdout.readline())[0]

    yield serve
    for process in processes:
        process.terminate()
        process.wait(10)


@pytest.fixture
def violations():
    """Return a function that lists a page's WCAG 2.1 violations."""
    from axe_playwright_python.sync_playwright import Axe

    def violations(page):
        rules = {"runOnly": ["wcag2a", "wcag2aa", "wcag21aa", "best-practice"]}
        found = Axe().run(page, options=rules).response["violations"]
        return {each["id"]: [node["html"][:200] for node in each["nodes"]] for each in found}

    return violations
