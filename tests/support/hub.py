"""A stand-in for the Hugging Face Hub on loopback, with one dataset in the layout of C4."""

import gzip
import http.server
import json
import threading
import urllib.parse
from collections import Counter

COMMIT = "c" * 40
FILES = 64
CARD = b"""---
configs:
- config_name: en
  data_files:
  - {split: train, path: en/train-*.json.gz}
  - {split: validation, path: en/validation-*.json.gz}
---
"""


class Hub(http.server.ThreadingHTTPServer):
    """Counts the requests for ``api``, for ``data`` and for ``other`` files. The first ``refusals`` get a 429."""

    request_queue_size = 128

    def __init__(self, refusals=0):
        super().__init__(("127.0.0.1", 0), Handler)
        self.refusals = refusals
        self.requests = Counter()
        rows = gzip.compress(b'{"text": "Some words of a page on the web."}\n' * 200)
        names = (f"en/{split}-{number:02}.json.gz" for split in ("train", "validation") for number in range(FILES))
        self.files = {"README.md": CARD} | dict.fromkeys(names, rows)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def environment(self, home):
        """It is also the proxy, so that no request leaves this machine."""
        url = f"http://127.0.0.1:{self.server_port}"
        proxies = dict.fromkeys(("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"), url)
        quiet = {"HF_HUB_OFFLINE": "0", "HF_UPDATE_DOWNLOAD_COUNTS": "0", "no_proxy": "", "NO_PROXY": ""}
        return proxies | quiet | {"HF_ENDPOINT": url, "HF_HOME": str(home)}


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def answer(self, status, body, headers=()):
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in [*dict(headers).items(), ("Content-Length", len(content)), ("X-Repo-Commit", COMMIT)]:
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)

    def do_GET(self):
        hub = self.server
        url = urllib.parse.urlsplit(self.path)
        parts = urllib.parse.unquote(url.path).strip("/").split("/")
        name = "/".join(parts[5:])
        hub.requests["api" if parts[0] == "api" else "data" if name.endswith(".gz") else "other"] += 1
        if parts[0] == "api" and hub.refusals:
            hub.refusals -= 1
            self.answer(429, {"error": "too many requests"}, {"RateLimit": '"api";r=0;t=1'})
        elif parts[0] == "api" and "tree" in parts:
            is_deep = parts[-1] == "en" or "recursive=true" in url.query.lower()
            names = {"README.md", "en"} if parts[-1] != "en" else set()
            names |= {each for each in hub.files if is_deep and each.startswith("en/")}
            self.answer(200, [self.entry(each) for each in sorted(names)])
        elif parts[0] == "api":
            self.answer(200, {"id": "allenai/c4", "sha": COMMIT})
        elif name in hub.files:
            start = int(self.headers.get("Range", "=0-").partition("=")[2].partition("-")[0])
            self.answer(206 if "Range" in self.headers else 200, hub.files[name][start:], {"ETag": f'"{COMMIT}"'})
        else:
            self.answer(404, {"error": "no such file"}, {"X-Error-Code": "EntryNotFound"})

    def do_HEAD(self):
        self.do_GET()

    def entry(self, name):
        kind = "file" if name in self.server.files else "directory"
        return {"type": kind, "path": name, "oid": COMMIT, "size": len(self.server.files.get(name, b""))}
