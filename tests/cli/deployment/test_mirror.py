import shutil
import socket
import sys
import tarfile
import threading
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException

import pytest

from coterie.cli.deployment.mirror import files_of, update, version_of
from coterie.cluster.transport.mirror import END, make_server
from coterie.runs.checkpoints.stored_weights import find_weights
from coterie.runs.signature import read_signature
from tests.support.deployments import ROOT

RUN = ROOT / "tests/compat/version_4/orders/runs/orders"

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="It runs only in Linux pods.")


@pytest.fixture
def offer():
    """Start a server for a run, and return its address."""
    servers = []

    def start(run, step="best", files=None):
        offered = partial(version_of, run, step), files or partial(files_of, run, step)
        servers.append(server := make_server(("127.0.0.1", 0), "secret", *offered))
        threading.Thread(target=server.serve_forever, args=(0.001,)).start()
        return f"127.0.0.1:{server.server_port}"

    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


@pytest.mark.parametrize("step", ["best", "latest"])
def test_a_copy_of_a_copy_has_the_same_model(offer, tmp_path, step):
    first, second = tmp_path / "a/orders", tmp_path / "b/orders"
    update(first, [offer(RUN, step)], "secret", "")
    update(second, [offer(tmp_path / "lost", step), offer(first, step)], "secret", "")
    original, copied = find_weights(RUN, step), find_weights(second, step)
    assert (copied.version, copied.metrics) == (original.version, original.metrics)
    assert copied.path.read_bytes() == original.path.read_bytes()
    assert read_signature(second) == read_signature(RUN) is not None
    assert len([*second.resolve().rglob("*.safetensors")]) == 1


def test_a_copy_changes_only_with_its_run(offer, tmp_path):
    run, copy = shutil.copytree(RUN, tmp_path / "run"), tmp_path / "pod/orders"
    sources = [offer(run), offer(RUN)]
    version, _ = update(copy, sources, "secret", "")
    first = copy.resolve()
    assert (update(copy, sources, "secret", version)[0], copy.resolve()) == (version, first)
    (run / "best.safetensors").unlink()
    (run / "job.yaml").touch()
    version, _ = update(copy, sources, "secret", version)
    assert not first.exists()
    assert find_weights(copy).path.name == "model.safetensors"
    shutil.rmtree(run)
    assert update(copy, sources, "secret", version)[0] == version
    assert find_weights(copy).path.name == "model.safetensors"


@pytest.mark.parametrize("fault", ["token", "cut", "name"])
def test_a_failed_transfer_keeps_the_earlier_copy(offer, tmp_path, monkeypatch, fault):
    copy = tmp_path / "pod/orders"
    update(copy, [offer(RUN)], "secret", "")
    before = sorted(tmp_path.rglob("*"))
    if fault == "cut":
        add = tarfile.TarFile.addfile
        monkeypatch.setattr(
            tarfile.TarFile, "addfile", lambda t, m, f: m.name == END or add(t, m, f)
        )
    source = offer(RUN, files=(lambda: {"../../a": b"a"}) if fault == "name" else None)
    version, text = update(copy, [source], "wrong" if fault == "token" else "secret", "old")
    assert (version, sorted(tmp_path.rglob("*"))) == ("old", before)
    assert text.startswith(f"Waiting for {source}")
    assert ("another token" in text) == (fault == "token")


def test_the_server_sends_nothing_without_encryption(offer):
    with closing(HTTPConnection(offer(RUN), timeout=60)) as connection:
        connection.request("GET", "/", headers={"Authorization": "Bearer secret"})
        with pytest.raises((OSError, HTTPException)):
            connection.getresponse()


def test_a_replica_does_not_reveal_its_token(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sources = [f"127.0.0.1:{listener.getsockname()[1]}"]
        replica = threading.Thread(target=update, args=(tmp_path / "a", sources, "secret", ""))
        replica.start()
        with listener.accept()[0] as connection:
            received = connection.recv(65536)
    replica.join()
    assert received
    assert b"secret" not in received


def test_a_silent_client_does_not_block_the_replicas(offer, tmp_path):
    with closing(HTTPConnection(source := offer(RUN))) as silent:
        silent.connect()
        assert update(tmp_path / "orders", [source], "secret", "")[1].startswith("Copied")
