"""The files that scripts write reach the other machines, and no other file does."""

import os
import subprocess
import sys
import textwrap
import threading
import time
from contextlib import closing

import pytest

from coterie.cluster.transport.fetch import shared_folder
from coterie.cluster.transport.fetch.shared_folder import Entry, SharedFolder
from coterie.runs.folder.written_files import RECORDS_FOLDER, WrittenFiles
from coterie.scripts.file_hub import script_files
from coterie.scripts.file_hub.script_files import FolderHub
from coterie.scripts.files import folder_sync
from coterie.scripts.files.folder_sync import FolderSync
from tests.support.fetch_channel import FetchChannel

PROLOGUE = """
import os, shutil, sys
from pathlib import Path
from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.files import write_watcher
write_watcher.MAX_FILES = 20
files = WrittenFiles(Path.cwd(), Path(sys.argv[1]))
write_watcher.WriteWatcher(files, lambda: sys.argv[2] == "True").install()
def write(name, text="x"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text, "utf-8")
"""


class Machines:
    """A run on `desk`, and the folders of the machines that have joined it."""

    def __init__(self, top, channel):
        self.top, self.channel, self.syncs, self.is_idle = top, channel, {}, True
        self.desk, self.laptop, self.log = top / "desk", top / "laptop", []
        self.desk.mkdir()
        self.start()

    def start(self):
        run_folder = self.desk / "runs" / "train"
        run_folder.mkdir(parents=True, exist_ok=True)
        (run_folder / ".in-use").touch()
        self.files = WrittenFiles(self.desk, run_folder / RECORDS_FOLDER)
        self.hub = FolderHub(self.desk, run_folder, self.log.append, lambda: self.is_idle)
        self.hub.serve(self.channel.broker)
        self.join("laptop")

    def join(self, name, folder=None, is_main=None):
        (folder := folder or self.top / name).mkdir(exist_ok=True)
        self.syncs[name] = FolderSync(self.channel.client(name), folder, is_main)
        return self.syncs[name]

    def run(self, name, code, is_main=True):
        files = self.files if name == "desk" else self.syncs[name].files
        command = [sys.executable, "-c", PROLOGUE + textwrap.dedent(code), files.folder]
        subprocess.run([*command, str(is_main)], cwd=files.project, check=True)

    def send(self):
        self.syncs["laptop"].send(is_last=False)

    def exchange(self):
        while not self.hub.exchange(1, self.syncs):
            for sync in self.syncs.values():
                sync.report()
                sync.work()
                sync.report()
        self.read_all()

    def read_all(self):
        for sync in self.syncs.values():
            sync.read([*sync.files.offered.all()])

    @property
    def screen(self):
        self.hub.tick()
        return "\n".join(event.text for event in self.log)


def contents(folder):
    paths = (path for path in folder.rglob("*") if path.is_file())
    names = {path.relative_to(folder).as_posix(): path for path in paths}
    own = ("runs/train/.", "runs/train/script-files", ".coterie/")
    return {
        name: path.read_text("utf-8") for name, path in names.items() if not name.startswith(own)
    }


def set_aside(folder):
    return sorted(p.read_text() for p in folder.glob("**/set-aside/**/*") if p.is_file())


@pytest.fixture
def machines(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_folder, "NEW_FOLDER_NS", 0)
    with FetchChannel() as channel:
        yield Machines(tmp_path, channel)


@pytest.mark.slow
def test_every_machine_gets_what_the_scripts_wrote_and_nothing_else(machines):
    m = machines
    m.join("pi")
    for name in ("secret.txt", "notes.txt", "old.txt", "locked.txt", "linked.txt"):
        (m.desk / name).write_text("private")
    (m.laptop / "diary.txt").write_text("private")
    m.run("laptop", "write('模型/shard 1', 'b' * 3_000_000); write('empty', ''); open('diary.txt')")
    m.run(
        "desk",
        """
        import tarfile, tempfile
        write('模型/.metadata'); write('edited.txt'); write('runs/train/exp/best.pt')
        for name in ('.git/x', '.tools/x', 'a/__pycache__/x', 'runs/train/.staged/x'):
            write(name)
        os.mkdir('env'); os.close(os.open('env/pyvenv.cfg', os.O_CREAT)); write('env/lib/x')
        open('notes.txt', 'a').write('!'); open('secret.txt', 'r+').close()
        os.rename('old.txt', 'renamed.txt'); os.link('linked.txt', 'hard.txt')
        os.symlink('secret.txt', 'soft.txt'); os.symlink('模型', 'latest')
        try:
            open('locked.txt', 'x')
        except FileExistsError:
            pass
        with tempfile.NamedTemporaryFile('w', dir='..', delete=False) as file:
            file.write('moved in')
        os.replace(file.name, 'result.json'); shutil.copy2('result.json', 'copy.json')
        """,
    )
    for name in ("edited.txt", "locked.txt", "new.txt"):
        (m.desk / name).write_text("the user's edit")
    m.exchange()
    shared = {"模型/.metadata", "模型/shard 1", "empty", "result.json", "copy.json"}
    assert contents(m.top / "pi").keys() == {*shared, "runs/train/exp/best.pt"}
    assert contents(m.laptop) == contents(m.top / "pi") | {"diary.txt": "private"}
    assert "diary.txt" not in contents(m.desk)
    assert (m.laptop / "latest" / "shard 1").stat().st_size == 3_000_000
    assert (m.laptop / "result.json").stat().st_mode == (m.desk / "result.json").stat().st_mode
    for name in shared:
        assert len({(m.top / n / name).stat().st_mtime_ns for n in ("desk", "laptop", "pi")}) == 1
    assert "do not get edited.txt in" in m.screen
    assert "do not get hard.txt, notes.txt, renamed.txt in" in m.screen
    assert str(m.laptop / "result.json") in m.syncs["laptop"].files.paths()
    assert str(m.desk / "secret.txt") not in m.files.paths()


@pytest.mark.slow
def test_later_versions_replace_earlier_ones_after_a_resume(machines):
    m = machines
    m.run("laptop", "write('log.txt', '1')")
    m.exchange()
    m.start()
    m.run("desk", "open('log.txt', 'a').write('2')")
    m.exchange()
    m.run("laptop", "file = open('log.txt', 'a'); file.write('3')")
    m.is_idle = False
    m.send()
    assert contents(m.desk) == contents(m.laptop) == {"log.txt": "123"}
    assert not set_aside(m.top)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["desk", "pi"])
def test_shards_follow_a_folder_that_rank_0_renames_or_deletes_after_a_barrier(machines, first):
    m = machines
    m.join("pi")
    m.run("laptop", "write('step-1/shard-1'); write('tmp/shard-1', 'new')")
    m.run(first, "write('step-1/shard-0'); write('tmp/shard-0')")
    for fetches in (False, True):
        for sync in m.syncs.values():
            sync.pass_barrier(fetches)
    m.read_all()
    m.run(first, "os.rename('tmp', 'step-2'); shutil.rmtree('step-1')")
    m.exchange()
    for folder in (m.desk, m.laptop, m.top / "pi"):
        assert contents(folder) == {"step-2/shard-0": "x", "step-2/shard-1": "new"}
        assert not (folder / "step-1").exists()
        assert not (folder / "tmp").exists()


@pytest.mark.slow
def test_only_the_scripts_deletions_delete(machines):
    m = machines
    m.run("laptop", "write('a'); write('b'); write('c', 'kept')")
    m.exchange()
    m.run("laptop", "os.remove('a')")
    (m.laptop / "b").unlink()
    (m.desk / "c").unlink()
    m.exchange()
    assert contents(m.desk) == contents(m.laptop) == {"b": "x"}
    assert set_aside(m.top) == ["kept"]


@pytest.mark.slow
@pytest.mark.parametrize(("writer", "other"), [("laptop", "desk"), ("desk", "laptop")])
def test_a_half_written_file_never_replaces_a_good_one(machines, writer, other):
    m = machines
    m.run(writer, "write('last.pt', 'good'); write('best.pt', 'good'); write('log', '1')")
    m.exchange()
    m.run(
        writer,
        """
        def fail():
            with open('best.pt', 'w') as file:
                file.write('cut'); raise OSError
        try:
            fail()
        except OSError:
            write('done.pt', 'whole')
        log, file = open('log', 'a'), open('last.pt', 'w')
        log.write('2'); file.write('half'); log.flush(); file.flush(); os._exit(0)
        """,
    )
    m.exchange()
    expected = {"last.pt": "good", "best.pt": "good", "log": "12", "done.pt": "whole"}
    assert contents(m.top / other) == expected
    assert set_aside(m.top / other) == ["cut", "half"]
    assert "interrupted while it wrote" in m.screen
    if writer == "laptop":
        assert contents(m.laptop) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("writer", "other"), [("laptop", "desk"), ("desk", "laptop")])
def test_received_files_replace_nothing_and_code_is_set_aside(machines, writer, other):
    m, folder = machines, machines.top / other
    (outside := m.top / "outside").mkdir()
    (folder / "out").symlink_to(outside)
    (folder / "config.json").write_text("mine")
    (folder / "same.txt").write_text("x")
    code = ["a.py", "b/c.PYC", "d.so.1", "e.sh", "f.pth", ".bashrc", "Makefile"]
    m.run(
        writer,
        f"""
        for name in {[*code, "config.json", "out/x", "same.txt"]}:
            write(name)
        write('tool', '#!/bin/sh'); write('model.pth', 'PK\\3\\4'); os.symlink('same.txt', 'link')
        """,
    )
    m.exchange()
    assert contents(folder) == {"config.json": "mine", "same.txt": "x", "model.pth": "PK\3\4"}
    assert not [*outside.iterdir()]
    assert len(set_aside(folder)) == len(code) + 3
    assert f"config.json from {'laptop' if writer == 'laptop' else 'the run'}" in m.screen
    m.run(writer, "os.remove('same.txt'); os.remove('config.json')")
    m.exchange()
    assert contents(folder).keys() == {"config.json", "same.txt", "model.pth"}


@pytest.mark.slow
@pytest.mark.parametrize("state", ["finished", "deleted", "moved", "link", "folder"])
@pytest.mark.parametrize(
    "name", ["../x", "/x", "a/../../x", "a\\x", "", ".git/config", "runs/train/job.yaml"]
)
def test_a_peer_cannot_name_other_paths(machines, name, state):
    (content := machines.top / "content").write_text("x")
    before, folder = sorted(machines.top.rglob("*")), SharedFolder(machines.files, "desk", True)
    folder.receive(Entry(name=name, state=state), content, True, True)
    if name:
        folder.receive(Entry(name="a", state=state, target=name), content, True, True)
    assert sorted(machines.top.rglob("*")) == before
    assert "may not write" in folder.take_notes()[0]


@pytest.mark.slow
@pytest.mark.parametrize("order", [("desk", "laptop"), ("laptop", "desk")])
def test_a_conflict_keeps_both_versions_and_waits_until_the_ranks_have_ended(machines, order):
    m = machines
    for name in order:
        m.run(name, f"write('last.pt', {name!r}); write('data/mnist', 'the same')")
    m.is_idle = False
    m.send()
    assert contents(m.desk)["last.pt"] == "desk"
    m.is_idle = True
    m.exchange()
    assert contents(m.desk) == contents(m.laptop) == {"last.pt": order[1], "data/mnist": "the same"}
    assert set_aside(m.top) == [order[0]]
    assert "mnist" not in m.screen


@pytest.mark.slow
def test_machines_that_share_a_folder_copy_nothing(machines):
    m = machines
    m.join("laptop", m.desk)
    m.run("desk", "write('a')")
    for text in "12":
        m.run("laptop", f"write('b', '{text}')")
        inodes = {name: (m.desk / name).stat().st_ino for name in "ab"}
        m.exchange()
        assert inodes == {name: (m.desk / name).stat().st_ino for name in "ab"}
        assert m.files.paths() == m.syncs["laptop"].files.paths()
    assert not m.screen


@pytest.mark.slow
def test_limits_and_losses_name_the_file_and_the_machine(machines, monkeypatch):
    m = machines
    monkeypatch.setattr(shared_folder, "MAX_FILE_BYTES", 10)
    (m.top / "scratch").mkdir()
    (m.laptop / "out").symlink_to(m.top / "scratch")
    m.run(
        "laptop",
        "[write(f'data/{n % 3}/{n}') for n in range(30)]; write('big', 'x' * 11); write('out/a')\n"
        "write('logs/last.pt')",
    )
    m.exchange()
    assert "logs/last.pt" in contents(m.desk)
    for name in ("big", "data/", "out/a"):
        assert f"do not get {name} in {m.laptop} on laptop" in m.screen
    m.run("laptop", "write('sent')")
    m.syncs["laptop"].report()
    m.send()
    monkeypatch.setattr(script_files, "SILENCE_S", 0.0)
    assert "has not sent" not in m.screen
    m.run("laptop", "write('shard-1')")
    m.syncs["laptop"].report()
    m.hub.finish(str)
    assert f"shard-1. Only {m.laptop} on its machine" in m.screen


@pytest.mark.slow
def test_a_new_main_process_gets_the_files_and_only_its_own_are_sent(machines):
    m, is_main = machines, threading.Event()
    sync = m.join("laptop", is_main=is_main.is_set)
    m.run("desk", "write('log', '1')")
    m.run("laptop", "write('stale.pt')", is_main=False)
    sync.work()
    assert contents(m.laptop) == {"stale.pt": "x"}
    is_main.set()
    sync.await_files()
    m.read_all()
    m.run("laptop", "open('log', 'a').write('2')")
    sync.close()
    assert contents(m.desk) == {"log": "12"}


@pytest.mark.slow
def test_files_are_sent_during_training_and_after_a_restart_of_the_coordinator(
    machines, monkeypatch
):
    m = machines
    monkeypatch.setattr(folder_sync, "POLL_S", 0.02)
    m.is_idle = False
    with closing(sync := m.syncs["laptop"]):
        sync.start()
        for text in "12":
            m.run("laptop", f"write('shard-1', '{text}')")
            while contents(m.desk) != {"shard-1": text}:
                time.sleep(0.02)
            m.channel.stop()
            m.channel.start()
            m.start()
    assert not set_aside(m.top)


def test_a_file_that_is_put_back_after_an_attempt_belongs_to_the_run_again(machines):
    m = machines
    m.run("laptop", "write('best.pt')")
    m.exchange()
    m.syncs["laptop"].files.remember()
    os.link(m.laptop / "best.pt", m.top / "kept")
    m.run("laptop", "os.remove('best.pt'); write('config.json')")
    m.send()
    os.link(m.top / "kept", m.laptop / "best.pt")
    m.syncs["laptop"].files.reclaim()
    m.exchange()
    assert contents(m.desk) == contents(m.laptop) == {"best.pt": "x", "config.json": "x"}


def test_a_file_whose_next_version_was_lost_is_outdated_until_that_arrives(machines, monkeypatch):
    m = machines
    m.run("laptop", "write('shard', 'old')")
    m.send()
    m.run("laptop", "write('shard', 'newer')")
    m.syncs["laptop"].report()
    with monkeypatch.context() as patch:
        patch.setattr(script_files, "SILENCE_S", 0.0)
        m.hub.tick()
    assert m.hub.outdated_files() == ["shard"]
    m.send()
    assert m.hub.outdated_files() == []


def test_a_file_that_arrives_after_it_was_reported_as_open_is_not_lost(machines, monkeypatch):
    m = machines
    m.run("laptop", "write('log')")
    m.syncs["laptop"]._report(shared_folder.FolderStatus(unsent={"log": ""}))
    m.send()
    monkeypatch.setattr(script_files, "SILENCE_S", 0.0)
    assert "has not sent" not in m.screen


def test_a_rotated_checkpoint_leaves_no_empty_folder(machines):
    """Trainer would take it for the newest checkpoint, and delete a real one instead."""
    m = machines
    m.run("laptop", "os.mkdir('step-1'); write('step-1/model')")
    m.exchange()
    m.run("laptop", "import shutil; shutil.rmtree('step-1')")
    m.exchange()
    assert not (m.desk / "step-1").exists()


def test_an_earlier_main_process_deletes_nothing_on_other_machines(machines):
    m = machines
    m.run("laptop", "write('best.pt')")
    m.send()
    m.run("laptop", "os.remove('best.pt')", is_main=False)
    m.syncs["laptop"].send(is_last=True)
    assert contents(m.desk) == {"best.pt": "x"}


def test_a_file_that_is_about_to_be_replaced_does_not_count_as_edited(machines):
    m = machines
    announce = "sys.audit('os.rename', 'next', 'log.csv', -1, -1)"  # as before the rename itself
    m.run("laptop", f"write('log.csv', '1'); write('next', '1 2'); {announce}")
    m.send()
    (m.laptop / "next").replace(m.laptop / "log.csv")
    m.exchange()
    assert (contents(m.desk), m.screen) == ({"log.csv": "1 2"}, "")


@pytest.mark.slow
def test_an_agent_in_the_folder_of_the_run_shares_its_records(machines):
    own = machines.join("own", machines.desk)
    assert own.files.folder == machines.files.folder
    assert machines.syncs["laptop"].files.folder != machines.files.folder
    machines.run("own", "write('log.txt', 'first ')")
    machines.exchange()
    machines.run("laptop", "open('log.txt', 'a').write('second')")
    machines.run("own", "write('model.pt', 'spare')", is_main=False)
    machines.run("laptop", "write('model.pt', 'main')")
    machines.exchange()
    assert (machines.desk / "log.txt").read_text() == "first second"
    assert (machines.desk / "model.pt").read_text() == "main"
    assert not machines.log
    assert not (machines.desk / ".coterie").exists()


def test_two_ranks_of_a_machine_can_try_the_same_rename(machines):
    machines.run("laptop", "write('tmp/shard'); sys.audit('os.rename', 'tmp', 'final', -1, -1)")
    machines.run("laptop", "os.rename('tmp', 'final')")
    machines.exchange()
    assert (contents(machines.desk), machines.screen) == ({"final/shard": "x"}, "")


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("machine", ["laptop", "desk"])
def test_results_that_stay_in_a_hidden_folder_of_another_machine_are_named(machines, machine):
    code = """
        from coterie.scripts.files.folder_scan import FolderScan
        write_watcher.current_watcher()._scan = FolderScan(files)
        for name in ("out/.best/model.pt", ".staging/last.pt", ".cache/a"):
            write(name)
        write(".locks/a", "")
        os.rename(".staging/last.pt", "last.pt")
    """
    machines.run(machine, code)
    machines.exchange()
    screen = machines.screen
    assert ("do not get out/.best in" in screen) == (machine == "laptop"), screen
    assert not any(name in screen for name in (".staging", ".cache", ".locks"))


@pytest.mark.processes
@pytest.mark.slow
def test_what_other_programs_leave_in_a_hidden_folder_of_another_machine_is_named(machines):
    for name in (".data/rows.csv", "a/b/.last/model.pt"):
        (machines.laptop / name).parent.mkdir(parents=True)
        (machines.laptop / name).write_text("old")
    code = """
        import subprocess, time
        from coterie.scripts.files.folder_scan import FolderScan
        time.sleep(0.1)  # The files above must be older than the scan.
        write_watcher.current_watcher()._scan = FolderScan(files)
        for name in (".best/1/model.pt", "a/b/.last/model.pt", ".cache/a", ".idea/a", ".own/a"):
            if (folder := os.path.dirname(name)) == ".own":
                os.mkdir(folder)
            code = f"import os; os.makedirs({folder!r}, exist_ok=True)"
            code += f"; open({name!r}, 'w').write('x')"
            subprocess.run([sys.executable, "-Sc", code])
    """
    machines.run("laptop", code)
    machines.exchange()
    screen = machines.screen
    assert all(name in screen for name in (".best", "a/b/.last", ".own")), screen
    assert not any(name in screen for name in (".data", ".cache", ".idea"))
