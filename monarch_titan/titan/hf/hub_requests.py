"""Keeps a run within the quota of the Hugging Face Hub, however many ranks stream a dataset.

``datasets`` takes a dozen requests to list a dataset's files, in every process. Here the first rank that needs an
answer asks the Hub, and the others read it from the run's folder. That works below ``datasets``, so it covers
validation and a user's own loader too.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import hashlib
import json
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically
from monarch_titan.titan.hf.hub import http_error

LISTING = re.compile(r"/api/datasets/[^/]+(/[^/]+)?(/(revision|tree|paths-info)/.*)?|/info|/api/agent-harnesses")
"""The paths that describe a dataset, and one that the Hub's client asks for in each process. Others of the API return
tokens, which must stay out of the run's folder."""

FILE = re.compile(r"(/api/resolve-cache)?/datasets/.*")

LASTING = (200, 307, 404)
"""The status codes of answers that are shared. A 302 leads to a signed URL, which expires."""

SHARED_HEADERS = re.compile(r"content-(type|length)|etag|link|location|x-(error|linked|repo)-.*")

CLAIM_SECONDS = 30
"""The time for which the others wait for a rank that asks. It may have died."""

POLL_SECONDS = 0.25
QUOTA_SECONDS = 300
"""The Hub's window."""

QUOTA = (
    "the Hugging Face Hub's quota of requests is used up, so ranks wait for up to 5 minutes whenever it is. HF_TOKEN "
    "raises it. Downloaded files need none, as for a part of C4: hf download allenai/c4 --repo-type dataset "
    "--include 'en/c4-train.000*' --local-dir c4, and then --data c4/en"
)


def share_hub_requests(folder: Path, warn: Callable[[str], None]) -> None:
    """Let this process share the Hub's descriptions of datasets through a folder, and wait for the Hub's quota."""
    from huggingface_hub import constants

    http: Any = sys.modules[http_error().__module__.partition(".")[0]]
    domain = http.URL(constants.ENDPOINT).host
    original = http.Client.send

    @functools.wraps(original)
    def send(client: Any, request: Any, **options: Any) -> Any:
        url = request.url
        if not f".{url.host}".endswith(f".{domain}"):
            return original(client, request, **options)
        ask = functools.partial(_within_quota, functools.partial(original, client, request, **options), warn)
        if not (FILE if request.method == "HEAD" else LISTING).fullmatch(url.path) or request.method == "DELETE":
            return ask()
        key = f"{request.method} {url} {request.read()!r} {options.get('follow_redirects')!r:.5}"
        answer = _shared(folder / hashlib.sha256(key.encode()).hexdigest()[:32], ask)
        if not isinstance(answer, dict):
            return answer
        content = base64.b64decode(answer["content"])
        return http.Response(answer["status"], headers=answer["headers"], content=content, request=request)

    http.Client.send = send


def _shared(path: Path, ask: Callable[[], Any]) -> Any:
    """Return the stored answer as a dict, or else the Hub's response. Only one process asks at a time."""
    while True:
        claim = path.with_name(f"{path.name}-{time.time() // CLAIM_SECONDS:.0f}")
        try:
            shared_files.refresh(path.parent)
            if path.exists():
                return json.loads(path.read_bytes())
            path.parent.mkdir(exist_ok=True)
            claim.touch(exist_ok=False)
        except FileExistsError:
            time.sleep(POLL_SECONDS)
            continue
        except (OSError, ValueError):  # a full disk must not end the training
            return ask()
        with contextlib.ExitStack() as stack:
            stack.callback(_release, claim)
            if path.exists():  # the last holder of this claim has just stored it
                continue
            response = ask()
            if response.status_code in LASTING:
                _store(path, claim, response)
            return response


def _store(path: Path, claim: Path, response: Any) -> None:
    headers = {name: value for name, value in response.headers.items() if SHARED_HEADERS.fullmatch(name)}
    if content := response.read():  # it is decompressed by now
        headers.pop("content-length", None)
    answer = {"status": response.status_code, "headers": headers, "content": base64.b64encode(content).decode()}
    with contextlib.suppress(OSError):
        write_atomically(own := claim.with_suffix(".answer"), json.dumps(answer))
        own.replace(path)


def _release(claim: Path) -> None:
    with contextlib.suppress(OSError):
        claim.unlink()


def _within_quota(ask: Callable[[], Any], warn: Callable[[str], None]) -> Any:
    """Repeat a request until the Hub has room for it. The run's own timeouts limit the wait."""
    while (response := ask()).status_code == 429:
        response.close()
        warn(QUOTA)
        reset = re.search(r"\bt=(\d+)", response.headers.get("ratelimit", ""))
        time.sleep(min(int(reset[1]), QUOTA_SECONDS) + 1 if reset else CLAIM_SECONDS)
    return response
