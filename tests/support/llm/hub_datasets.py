"""A local stand-in for the Hub that serves datasets."""

import gzip
import hashlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from coterie.data.files import hub_dataset
from tests.support.llm.hub_weights import virtual_clock

constants = pytest.importorskip("huggingface_hub.constants")
NAME, OLD, NEW = "hf://datasets/shop/sales", "a" * 40, "b" * 40
SPLITS = [{"split": split, "path": f"en/{split}-*"} for split in ("train", "validation")]
CONFIGS = [{"config_name": "en", "data_files": SPLITS}, {"config_name": "de", "data_dir": "de"}]


def rows(count):
    return ("x,y\n" + "".join(f"{n * 7 % 31}.5,{'ab'[n % 2]}\n" for n in range(count))).encode()


FILES = {
    "en/train-0.csv": rows(30),
    "en/train-1.csv.gz": gzip.compress(rows(20)),
    "en/validation-0.csv": rows(10).replace(b".5", b".25"),
    "de/all.jsonl": b'{"x": 1, "y": "a"}',
}
COMMITS = {OLD: FILES, NEW: FILES | {"en/train-0.csv": rows(5)}}


class Hub(BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(self.do_HEAD())

    def do_HEAD(self):
        self.server.requests.append(path := self.path.partition("?")[0])
        _, found, rest = path.partition("/shop/sales")
        commit, _, file = "".join(rest.split("/", 2)[2:]).partition("/")
        files = COMMITS.get(commit := commit or self.server.main, {})
        siblings = [{"rfilename": name} for name in files]
        info = {"id": "shop/sales", "sha": commit, "siblings": siblings}
        body = files.get(file) or json.dumps(info | {"cardData": {"configs": CONFIGS}}).encode()
        error = "RepoNotFound" if not found else "" if files else "RevisionNotFound"
        self.send_response(503 if self.server.is_down else 404 if error else 200)
        self.send_header("X-Error-Code", error)
        self.send_header("X-Repo-Commit", commit)
        self.send_header("ETag", hashlib.sha256(body).hexdigest())
        self.send_header("Content-Length", len(body))
        self.end_headers()
        return body

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def hub(tmp_path, monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.main, server.requests = OLD, []
        server.is_down = False
        server.clock = virtual_clock(monkeypatch)
        endpoint = f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, endpoint)
        settings = {
            "ENDPOINT": endpoint,
            "HUGGINGFACE_CO_URL_TEMPLATE": template,
            "HF_HUB_CACHE": str(tmp_path / "hub"),
            "HF_ASSETS_CACHE": str(tmp_path / "assets"),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_DISABLE_TELEMETRY": True,
            "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
        }
        for key, value in settings.items():
            monkeypatch.setattr(constants, key, value)
        monkeypatch.chdir(tmp_path)
        hub_dataset._listing.cache_clear()
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()
