"""The files of scripts and of workspaces reach the user's machine whole, or not at all."""

import errno
import os
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.cluster.transport.fetch import download, shared_folder
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import BLOCK_BYTES
from coterie.cluster.workspaces import messages
from coterie.errors import CoterieError
from coterie.runs.folder.written_files import Record, stamp_of, timestamp_ns
from coterie.scripts.file_hub.script_files import FolderHub
from coterie.scripts.files.folder_sync import FolderSync
from tests.support.started_job import Started, project, submit  # noqa: F401

CONTENT = b"a" * BLOCK_BYTES + b"b" * BLOCK_BYTES + b"end"


class Link:
    """Calls the receiver's handlers. `on_block` runs each upload, and may disturb it."""

    name = "laptop"

    def __init__(self, services):
        self.services = services
        self.on_block = lambda store, body: store(body)
        self.num_blocks = self.num_open = self.max_open = 0

    def request(self, service, body=b"", wait_s=None):
        response = Future()
        if service not in (shared_folder.UPLOADS, messages.UPLOADS):
            response.set_result(self.services[service](self.name, body))
            return response
        self.num_blocks += 1
        self.num_open += 1
        self.max_open = max(self.max_open, self.num_open)
        try:
            self.on_block(lambda data: self.services[service](self.name, data), body)
            response.set_result(b"")
        except (OSError, CoterieError) as error:
            response.set_exception(FetchError(str(error)))
        response.result = self._closing(response.result)
        response.exception = self._closing(response.exception)
        return response

    def _closing(self, wait):
        def close():
            self.num_open -= 1
            return wait()

        return close


class Script:
    def __init__(self):
        self.home = Path.cwd()
        self.folder = self.home.with_name("laptop")
        self.folder.mkdir()
        (self.home / "runs").mkdir()
        self.link = Link({})
        hub = FolderHub(self.home, self.home / "runs", print, lambda: True)
        hub.serve(SimpleNamespace(provide=self.link.services.__setitem__))
        self.sync = FolderSync(self.link, self.folder)

    def save(self, name, content):
        (self.folder / name).write_bytes(content)
        now_ns = timestamp_ns()
        record = Record(name, "finished", stamp_of(self.folder / name), str(now_ns), now_ns)
        self.sync.files.records.put(record)

    def send(self):
        self.sync.send(is_last=True)


class Workspace:
    def __init__(self):
        self.job = Started(submit())
        self.link = Link(self.job.services)
        self.job.request = self.link.request
        self.home = self.job.folder
        self.folder = self.job.enter()

    def save(self, name, content):
        (self.folder / name).write_bytes(content)

    def send(self):
        with suppress(CoterieError):  # As in a running job, the next call tries again.
            self.job.remote.send("v", is_last=True)


@pytest.fixture(params=[Script, Workspace])
def sender(request, project):  # noqa: F811
    """A machine whose first version of last.pt has arrived."""
    sender = request.param()
    sender.save("last.pt", b"first")
    sender.send()
    sender.link.num_blocks = 0
    return sender


def received(sender):
    return (sender.home / "last.pt").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("size", [len(CONTENT), BLOCK_BYTES, 1, 0])
def test_a_file_arrives_whole(sender, size):
    sender.save("last.pt", CONTENT[:size])
    sender.send()
    assert received(sender) == CONTENT[:size]


def test_few_bytes_are_under_way_at_a_time(sender, monkeypatch):
    monkeypatch.setattr(download, "MAX_OPEN_BYTES", 2 * BLOCK_BYTES)
    sender.save("last.pt", CONTENT)
    sender.send()
    assert (sender.link.num_blocks, sender.link.max_open) == (3, 2)


def test_a_file_that_changes_while_it_is_sent_keeps_its_earlier_version(sender):
    def rewrite(store, body):
        (sender.folder / "last.pt").write_bytes(CONTENT[::-1])
        store(body)

    sender.save("last.pt", CONTENT)
    sender.link.on_block = rewrite
    sender.send()
    assert received(sender) == b"first"
    assert sender.link.num_blocks == 1


def test_a_damaged_block_is_never_used(sender):
    sender.save("last.pt", CONTENT)
    sender.link.on_block = lambda store, body: store(body.replace(b"end", b"END"))
    sender.send()
    assert received(sender) == b"first"
    sender.link.on_block = lambda store, body: store(body)
    sender.send()
    assert received(sender) == CONTENT


def test_a_block_that_did_not_fit_on_the_disk_is_sent_again(sender, monkeypatch):
    open_path = Path.open

    class FullFile:
        def __init__(self, path, mode):
            self.file = open_path(path, mode)
            self.seek = self.file.seek

        def __enter__(self):
            return self

        def __exit__(self, *error):
            self.file.close()

        def write(self, data):
            self.file.write(data[:1])
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def store_on_full_disk(store, body):
        with monkeypatch.context() as patch:
            patch.setattr(Path, "open", lambda path, mode: FullFile(path, mode))
            store(body)

    sender.save("last.pt", CONTENT)
    sender.link.on_block = store_on_full_disk
    sender.send()
    assert received(sender) == b"first"
    sender.link.on_block = lambda store, body: store(body)
    sender.send()
    assert received(sender) == CONTENT


@pytest.mark.usefixtures("project")
def test_a_workspace_sends_only_the_blocks_that_its_home_lacks():
    sender = Workspace()
    for content, num_blocks in ((CONTENT, 3), (CONTENT + b"more", 1), (CONTENT[:BLOCK_BYTES], 0)):
        sender.link.num_blocks = 0
        sender.save("last.pt", content)
        sender.send()
        assert (received(sender), sender.link.num_blocks) == (content, num_blocks)
    sender.save("a.pt", b"same")
    sender.save("b.pt", b"same")
    sender.send()
    assert sender.link.num_blocks == 1
    assert (sender.home / "a.pt").read_bytes() == (sender.home / "b.pt").read_bytes() == b"same"


@pytest.mark.usefixtures("project")
def test_a_block_that_was_damaged_on_the_disk_is_sent_again():
    sender = Workspace()

    def damage(store, body):
        store(body)
        for path in sender.job.home.path.with_suffix(".incoming").iterdir():
            path.write_bytes(bytes(len(body)))

    sender.save("last.pt", b"weights")
    sender.link.on_block = damage
    sender.send()
    assert not (sender.home / "last.pt").exists()
    sender.link.on_block = lambda store, body: store(body)
    sender.send()
    assert received(sender) == b"weights"
