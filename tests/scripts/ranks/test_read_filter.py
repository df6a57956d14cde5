"""Under the seccomp filter, native code and programs get the files that they use, and no others."""

import atexit
import os
import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from coterie.cluster.transport.fetch import shared_folder
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.held_reads import LentReads
from coterie.machine.files.written_paths import can_report_writes, listen_for_writes
from coterie.runs.folder.written_files import REPORTING_FILE, WORKSPACE_VARIABLE
from coterie.scripts.files.write_watcher import unwatched
from coterie.scripts.ranks.files.read_filter import filter_reads
from coterie.scripts.ranks.files.requests import FileRequestServer
from tests.support.two_folders import TwoFolders, contents

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not can_report_writes(), reason="Only Linux reports the paths of calls."),
]
RANK = """
import ctypes, os, sys
from coterie.machine.files.written_paths import report_writes
assert report_writes(sys.argv[1], True)
"""
ANNOUNCE = "from coterie.scripts.ranks.files.read_filter import announce_listings as a; a()\n"
FILES = {"errors.csv": "Record-4711", "out/a": "1", "out/b": "2", "out/deep/c": "3"}


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_folder, "NEW_FOLDER_NS", 0)
    monkeypatch.setattr(atexit, "register", lambda function: None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    run = TwoFolders(tmp_path)
    run.sync.files.has_filter = True
    return run


def share(run):
    with run.rank("desk"):
        os.makedirs("out/deep")
        for name, text in FILES.items():
            with unwatched(name == "out/b"):  # Only a scan finds what native code has written.
                (run.desk / name).write_text(text)
    run.barrier()


@contextmanager
def listening(run, lender_folder=None):
    with closing(server := FileRequestServer(run.sync.pass_barrier, run.sync.read)):
        if lender_folder is None:
            with filter_reads(run.sync.files, server.address) as read_filter:
                yield read_filter.address
            return
        hold = LentReads(lender_folder).hold
        (lender_folder / REPORTING_FILE).touch()
        with (
            listen_for_writes(lambda *_: None, lambda *_: None, hold=hold) as address,
            filter_reads(run.sync.files, server.address) as read_filter,
        ):
            assert not read_filter.address
            yield address


def run_rank(run, code, lender_folder=None):
    with listening(run, lender_folder) as address:
        command = [sys.executable, "-Pc", RANK + code, address]
        return subprocess.run(command, cwd=run.laptop, start_new_session=True).returncode


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "received"),
    [
        ("assert ctypes.CDLL(None).open(b'out/a', 0) >= 0", {"out/a"}),
        ("assert not os.system('test -s out/b')", {"out/b"}),
        ("assert os.popen('cat out/?').read() == '12'", {"out/a", "out/b"}),
        ("os.rename('out', 'new')", {"new/a", "new/b", "new/deep/c"}),
    ],
)
def test_a_call_gets_only_the_files_that_it_concerns(run, code, received):
    share(run)
    assert (run_rank(run, code), contents(run.laptop).keys()) == (0, received)


@pytest.mark.slow
def test_only_native_listings_fetch_a_folder(run):
    share(run)
    code = "os.listdir(), [*os.scandir('out')], os.listdir('out/deep')\n"
    code += "libc = ctypes.CDLL(None)\nlibc.opendir.restype = ctypes.c_void_p\n"
    code += "libc.readdir(ctypes.c_void_p(libc.opendir(b'out/deep')))"
    assert (run_rank(run, ANNOUNCE + code), contents(run.laptop)) == (0, {"out/deep/c": "3"})


def test_the_lender_of_a_pool_holds_the_calls_for_its_agent(run, tmp_path, monkeypatch):
    share(run)
    monkeypatch.setenv(WORKSPACE_VARIABLE, str(tmp_path))
    assert run_rank(run, "assert not os.system('test -s out/a')", tmp_path) == 0
    assert contents(run.laptop) == {"out/a": "1"}


def test_a_rank_ends_if_a_file_cannot_be_fetched(run, monkeypatch):
    def fail(names):
        raise FetchError("The disk is full.")

    share(run)
    monkeypatch.setattr(run.sync, "read", fail)
    code = "os.system('test -f out/a'); open('trained', 'w')"
    assert (run_rank(run, code), contents(run.laptop)) == (-signal.SIGKILL, {})


def test_a_run_fails_if_ctypes_reads_a_withheld_file(run):
    run.hub.shares_data = False
    share(run)
    run_rank(run, "libc = ctypes.CDLL(None); libc.close(libc.open(b'errors.csv', 0))")
    assert "on laptop may have read errors.csv" in run.finish()
    assert contents(run.laptop) == {}
