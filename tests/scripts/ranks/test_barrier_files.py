"""Whatever the processes of any rank wrote before a barrier is on every machine after it."""

import atexit
import os
import random
import shutil
import subprocess
import sys
import time
from contextlib import chdir, closing, suppress
from datetime import timedelta
from pathlib import Path

import pytest
import torch.distributed as dist

from coterie.cluster.transport.fetch import shared_folder
from coterie.cluster.transport.fetch.endpoint import ProviderUnavailable
from coterie.cluster.transport.fetch.file_requests import FileRequest
from coterie.errors import CoterieError
from coterie.runs.folder.written_files import RECORDS_FOLDER, WrittenFiles
from coterie.scripts.files import folder_scan
from coterie.scripts.files.write_watcher import WriteWatcher, unwatched
from coterie.scripts.ranks.files.barriers import wait_for_files
from coterie.scripts.ranks.files.requests import FileRequestServer
from tests.support.two_folders import NAMES, TwoFolders, contents

NUM_SEEDS = 200
NUM_CHECKPOINTS = 3


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch):
    monkeypatch.setattr(shared_folder, "NEW_FOLDER_NS", 0)
    monkeypatch.setattr(atexit, "register", lambda function: None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


@pytest.fixture
def run(tmp_path):
    return TwoFolders(tmp_path)


def write(name, text="x", manner="overwrite"):
    (path := Path(name)).parent.mkdir(parents=True, exist_ok=True)
    if manner == "unlink":
        path.unlink(missing_ok=True)
    if manner == "child":
        with unwatched():  # as for another process, whose writes raise no audit event here
            path.write_text(text)
    elif manner == "replace":
        path.with_suffix(".partial").write_text(text)
        path.with_suffix(".partial").replace(path)
    else:
        path.write_text(text)


def copy_each(source, target):
    os.makedirs(target, exist_ok=True)
    for name in os.listdir(source):
        shutil.copy(f"{source}/{name}", target)


def keep_two(folder, number):
    os.rename(folder, f"step-{number}")
    shutil.rmtree(f"step-{number - 2}", ignore_errors=True)


def keep_previous(folder, number):
    shutil.rmtree("previous", ignore_errors=True)
    if os.path.exists("latest"):
        os.rename("latest", "previous")
    os.rename(folder, "latest")


CONCLUSIONS = (
    keep_two,
    keep_previous,
    lambda folder, number: copy_each(folder, "best"),
    lambda folder, number: shutil.copytree(folder, f"copy-{number}"),
    lambda folder, number: shutil.rmtree(f"tmp-{number - 2}", ignore_errors=True),
)


def by_folder(files):
    folders = {}
    for name, text in files.items():
        folder, _, file = name.rpartition("/")
        folders.setdefault(folder, {})[file] = text
    return folders


class Interleaving:
    """A seeded script of two ranks, which also runs in one common folder as under torchrun."""

    def __init__(self, top, seed):
        self.run = TwoFolders(top)
        (top / "common").mkdir()
        self.common = top / "common"
        self.chance = chance = random.Random(seed)
        self.has_barriers = seed % 2 == 0
        self.kill = ("none", "ranks", "machine", "link")[seed // 2 % 4]
        self.first = chance.choice(NAMES)
        self.conclude = chance.choice(CONCLUSIONS)
        self.folder = chance.choice(["tmp", "tmp-{}", "tmp-{}", ".tmp"][: 3 + seed % 2])
        self.activity = chance.choice([0.0, 0.3, 0.9])

    def events(self):
        for number in range(NUM_CHECKPOINTS):
            folder = self.folder.format(number)
            yield self.run.step, ()
            for name in self.chance.sample(NAMES, 2):
                manner = self.chance.choice(["overwrite", "replace", "unlink", "child"])
                yield self.act, (name, write, f"{folder}/{name}", str(number), manner)
            if self.has_barriers or self.chance.random() < 0.3:
                yield self.barrier, ()
            yield self.act, (self.first, self.conclude, folder, number)
            if self.chance.random() < 0.5:
                yield self.barrier, ()

    def act(self, name, function, *arguments):
        with chdir(self.common):
            function(*arguments)
        with self.run.rank(name):
            function(*arguments)

    def barrier(self):
        self.run.barrier()
        if self.has_barriers and self.kill != "ranks":
            assert contents(self.run.desk) == self.run.seen_on("laptop") == contents(self.common)

    def work_in_background(self):
        run = self.run
        scans = [lambda each=each: each.scan("none") for each in run.watchers.values()]
        for action in self.chance.sample([run.sync.report, run.sync.work, *scans], 4):
            if self.chance.random() < self.activity:
                action()

    def play(self):
        """Return the notes of the run's summary."""
        events = list(self.events())
        killed_at = self.chance.randrange(1, len(events))
        is_skipping = False  # the rest of a checkpoint, after a restart
        try:
            for index, (function, arguments) in enumerate(events):
                if index == killed_at and self.kill == "machine":
                    return self.run.lose_laptop()
                if index == killed_at and self.kill == "link":  # even within a transfer
                    self.run.link.max_requests = self.run.link.num_requests + index % 7
                if index == killed_at and self.kill == "ranks":
                    self.run.restart()
                    is_skipping = True
                is_skipping &= function != self.run.step
                if not is_skipping:
                    function(*arguments)
                    self.work_in_background()
        except ProviderUnavailable:
            return self.run.lose_laptop()
        return self.run.lose_laptop() if self.kill == "link" else self.run.finish()


@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(n, marks=pytest.mark.slow) for n in range(8, NUM_SEEDS))]
)
def test_no_checkpoint_is_silently_incomplete(tmp_path, seed):
    script = Interleaving(tmp_path, seed)
    notes = script.play()
    expected = by_folder(contents(script.common))
    found = by_folder(contents(script.run.desk))
    is_lost = script.kill in ("machine", "link")
    if script.has_barriers and script.kill == "none":
        assert (found, notes) == (expected, "")
    for folder in found.keys() if is_lost else expected.keys():
        shards = found.get(folder, {})
        is_whole = shards.keys() == {*NAMES} and len({*shards.values()}) == 1
        is_right = shards == expected.get(folder) or (is_whole and is_lost)
        is_temporary = folder.startswith(".")  # Files in hidden folders stay on their machine.
        assert is_right or is_temporary or f"{folder}/" in notes, (folder, shards, notes)


def test_a_barrier_without_new_files_is_one_reduction_and_no_request(run):
    for name in NAMES:
        with run.rank(name):
            write(f"out/{name}")
    run.barrier()
    assert run.group.num_reductions == 3
    run.seen_on("laptop")
    before = run.link.num_requests, run.link.num_bytes
    for _ in range(10):
        for name in NAMES:
            with run.rank(name):
                os.makedirs("out", exist_ok=True)
                assert [Path("out", each).read_text() for each in NAMES] == ["x", "x"]
        run.barrier()
    assert (run.link.num_requests, run.link.num_bytes) == before
    assert run.group.num_reductions == 3 + 10
    assert not run.finish()


def test_the_barriers_of_pytorch_add_four_bytes_and_send_new_files(run, monkeypatch):
    reduced_bytes = []
    monkeypatch.setattr(dist, "all_reduce", lambda own, *_, **__: reduced_bytes.append(own.nbytes))
    monkeypatch.setattr(dist, "get_world_size", lambda group=None: 2)
    dist.init_process_group("gloo", rank=0, world_size=1, store=dist.HashStore())
    try:
        with wait_for_files(run.barriers["laptop"]):
            dist.barrier()
            dist.broadcast_object_list([0])
            assert reduced_bytes == [4, 4]
            with run.rank("laptop"):
                write("shard")
            dist.barrier(async_op=True).wait()
            assert contents(run.desk) == {}
            dist.barrier(group=dist.group.WORLD)
            assert contents(run.desk) == {"shard": "x"}
            for method, arguments in (("barrier", ()), ("monitored_barrier", (timedelta(1),))):
                with run.rank("laptop"):
                    write("shard", method)
                getattr(dist.group.WORLD, method)(*arguments)
                assert contents(run.desk) == {"shard": method}
            # Ranks may mix these forms, so each must add exactly one reduction.
            reduced_bytes.clear()
            dist.barrier()
            dist.monitored_barrier()
            dist.group.WORLD.barrier().wait()
            dist.group.WORLD.barrier(dist.BarrierOptions()).wait()
            assert reduced_bytes == [4] * 4
        dist.group.WORLD.barrier().wait()
        assert reduced_bytes == [4] * 4
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("first", NAMES)
def test_a_renamed_shard_does_not_cross_the_network_again(run, first):
    for name in NAMES:
        with run.rank(name):
            write(f"tmp/{name}", name * 300_000)
    run.barrier()
    run.seen_on("laptop")
    before_bytes = run.link.num_bytes
    with run.rank(first):
        os.rename("tmp", "final")
    run.barrier()
    assert run.link.num_bytes - before_bytes < 10_000
    for folder in (run.desk, run.laptop):
        assert run.seen_on(folder.name) == {f"final/{name}": name * 300_000 for name in NAMES}
        assert not (folder / "tmp").exists()


@pytest.mark.parametrize(("first", "other"), [NAMES, NAMES[::-1]])
def test_empty_folders_appear_and_disappear(run, first, other):
    with run.rank(first):
        os.makedirs("out/a")
    run.barrier()
    assert (run.top / other / "out/a").is_dir()
    with run.rank(first):
        os.rmdir("out/a")
    run.barrier()
    assert os.listdir(run.top / other / "out") == []


@pytest.mark.parametrize(("first", "other"), [NAMES, NAMES[::-1]])
def test_a_folder_that_a_rank_creates_again_after_a_rename_stays(run, first, other):
    with run.rank(other):
        write("tmp/a/shard")
    run.barrier()
    with run.rank(first):
        os.rename("tmp", "final")
    run.step()
    with run.rank(other):
        os.makedirs("tmp/a", exist_ok=True)
    run.barrier()
    for folder in (run.desk, run.laptop):
        assert run.seen_on(folder.name) == {"final/a/shard": "x"}
        assert (folder / "tmp/a").is_dir()


@pytest.mark.parametrize(("writer", "other"), [NAMES, NAMES[::-1]])
def test_what_a_rank_has_flushed_to_an_open_file_arrives(run, writer, other):
    with run.rank(writer):
        file = open("part.txt", "w")  # noqa: SIM115
    with file:
        for text in ("1", "12"):
            print(text[-1], end="", file=file, flush=True)
            run.barrier(here=writer)
            assert run.seen_on(other) == {"part.txt": text}
    assert not run.finish()


def test_a_conflict_keeps_both_versions_but_not_a_copy_for_each_barrier(run):
    for number in "123":
        for name in NAMES:
            with run.rank(name), open("log", "a") as log:
                write("last.pt", name + number)
                log.write(name + number)
        run.barrier()
        assert contents(run.desk)["last.pt"] == run.seen_on("laptop")["last.pt"]
    notes = run.finish()
    kept = [each.read_text() for each in run.desk.rglob("*") if each.stem in ("log", "last")]
    logs = [f"{name}1{name}2{name}3" for name in NAMES]
    assert sorted(kept) == sorted(["desk3", "laptop3", *logs])
    assert "last.pt" in notes
    assert "log" in notes


def test_a_second_run_replaces_the_files_of_the_first_but_no_others(tmp_path):
    for text in "12":
        shutil.rmtree(tmp_path / "desk/runs", ignore_errors=True)
        run = TwoFolders(tmp_path)
        for name in NAMES:
            with run.rank(name):
                write(name, text)
        run.barrier()
        assert contents(run.desk) == run.seen_on("laptop") == dict.fromkeys(NAMES, text)
        assert not run.finish()
    shutil.rmtree(run.desk)
    run = TwoFolders(tmp_path)
    (run.laptop / "notes").write_text("mine")
    with run.rank("desk"):
        write("notes")
        write("desk", "3")
    run.barrier()
    assert run.seen_on("laptop") == {"notes": "mine", "desk": "3", "laptop": "2"}
    assert "The version of desk from an earlier run is set aside" in run.finish()


@pytest.mark.parametrize("first", NAMES)
@pytest.mark.parametrize(
    ("take", "folder"),
    [
        (lambda: os.rename("tmp", "final"), "final"),
        (lambda: copy_each("tmp", "best"), "best"),
        (lambda: shutil.make_archive("best", "tar", "tmp"), "tmp"),
        (lambda: [os.rename(f"tmp/{name}", name) for name in os.listdir("tmp")], "tmp"),
        (lambda: print([each.read_text() for each in Path("tmp").iterdir()]), "tmp"),
    ],
)
def test_a_folder_that_is_taken_without_a_barrier_is_named(run, first, take, folder):
    for name in NAMES:
        with run.rank(name):
            write(f"tmp/{name}")
    with run.rank(first):
        take()
    assert f"{folder}/" in run.finish().partition(" may be incomplete")[0]


def test_a_folder_whose_files_have_arrived_in_time_is_not_named(run):
    for name in NAMES:
        with run.rank(name):
            write(f"tmp/{name}")
    run.sync.work()
    run.sync.report()
    with run.rank("desk"):
        os.rename("tmp", "final")
    assert not run.finish()
    assert contents(run.desk) == {"final/desk": "x", "final/laptop": "x"}


def test_each_machine_can_prepare_and_rename_its_own_folder(run):
    for name in NAMES:
        with run.rank(name):
            write("data/part")
            assert [each.read_text() for each in Path("data").iterdir()] == ["x"]
            write(f"tmp/{name}")
            os.rename("tmp", "final")
    assert not run.finish()
    assert contents(run.desk).keys() == {"data/part", "final/desk", "final/laptop"}


def test_a_shard_in_a_hidden_folder_is_missed_aloud_even_with_a_barrier(run):
    for name in NAMES:
        with run.rank(name):
            write(f".tmp/{name}")
    run.barrier()
    with run.rank("desk"):
        os.rename(".tmp", "final")
    assert "final/ may be incomplete" in run.finish()


def test_appending_to_a_file_that_another_machine_has_renamed_is_named(run):
    for _ in range(2):
        with run.rank("laptop"):
            os.makedirs("tmp", exist_ok=True)
            with open("tmp/log", "a") as log:
                log.write("x")
        run.barrier()
        if not (run.desk / "final").exists():
            with run.rank("desk"):
                os.rename("tmp", "final")
        run.step()
    assert "A rank has appended to tmp/log" in run.finish()


def test_a_file_whose_writer_has_failed_is_named(run):
    with run.rank("laptop"), suppress(OSError), open("half.pt", "w") as file:
        file.write("half")
        raise OSError
    assert run.finish().startswith("The script was interrupted while it wrote half.pt.")


def test_a_native_file_follows_a_rename_before_any_scan(run):
    with run.rank("laptop"):
        write("tmp/tokenizer.json", manner="child")
        os.rename("tmp", "final")
    assert not run.finish()
    assert contents(run.desk) == {"final/tokenizer.json": "x"}


def run_program(code):
    subprocess.run([sys.executable, "-S", "-c", f"import os, shutil; {code}"], check=True)


@pytest.mark.processes
@pytest.mark.parametrize(("writer", "other"), [NAMES, NAMES[::-1]])
def test_the_changes_of_a_program_that_the_script_waits_for_arrive(run, writer, other):
    with run.rank(writer):
        write("old/shard")
        write("tmp/shard")
    run.barrier()
    with run.rank(writer):
        run_program("open('top', 'w').close(); os.rename('tmp', 'new'); shutil.rmtree('old')")
    run.barrier()
    assert run.seen_on(other) == {"top": "", "new/shard": "x"}
    assert not (run.top / other / "old").exists()
    assert not run.finish()


def test_the_users_files_stay_and_a_possible_result_on_a_joined_machine_is_named(tmp_path):
    (tmp_path / "desk/out").mkdir(parents=True)
    (tmp_path / "desk/out/earlier").write_text("private")
    run = TwoFolders(tmp_path)
    with run.rank("desk"):
        write("out/shard")
    (run.desk / "notes").write_text("private")
    (run.desk / "out/plot.py").write_text("private")
    (run.laptop / "result.h5").write_text("native")
    run.barrier()
    assert run.seen_on("laptop").keys() == {"out/shard", "result.h5"}
    (note,) = run.finish().splitlines()
    assert note.startswith(f"Other machines do not get result.h5 in {run.laptop}")


def test_a_result_outside_the_project_folder_of_a_joined_machine_is_named(run, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(run.top / "temporary"))
    with run.rank("laptop"):
        for name in ("scratch/shard", "temporary/file", ".cache/file"):
            write(f"../{name}")
    (note,) = run.finish().splitlines()
    assert f"do not get {(run.top / 'scratch/shard').as_posix()} in" in note


def test_the_agent_serves_only_its_ranks_and_passes_on_a_failure():
    calls = []

    def exchange(fetches):
        calls.append(fetches)
        if fetches:
            raise CoterieError("The disk is full.")

    with closing(FileRequestServer(exchange, print)) as server:
        assert FileRequest(server.address, fetches=False).wait(60)
        with pytest.raises(ConnectionError, match="The disk is full"):
            FileRequest(server.address, fetches=True).wait(60)
        with pytest.raises(ConnectionError):
            FileRequest(f"{server.server_address[1]} wrong", fetches=False).wait(60)
    assert calls == [False, True]


@pytest.mark.parametrize(("writer", "other"), [NAMES, NAMES[::-1]])
def test_a_scan_names_secrets_and_does_not_send_them(run, writer, other):
    secrets = ["out/.env", "out/server.pem", "out/credentials.json"]
    with run.rank(writer):
        write("out/shard")
        for name in (*secrets, "out/tokenizer.json"):
            write(name, manner="child")
    run.barrier()
    assert run.seen_on(other).keys() == {"out/shard", "out/tokenizer.json"}
    assert ", ".join(sorted(secrets)) in run.finish()
    with run.rank(writer):
        write("out/late.key", manner="child")
        os.rename("out", "final")
    assert not any(map(run.watchers[writer].files.own, ["final/.env", "final/late.key"]))


@pytest.mark.parametrize(("writer", "other"), [NAMES, NAMES[::-1]])
def test_changes_of_others_in_a_common_output_folder_are_named_but_stay(tmp_path, writer, other):
    for name in NAMES:
        write(tmp_path / name / "out/notes", "copy")
        os.utime(tmp_path / name / "out/notes", ns=(1, 1))
    run = TwoFolders(tmp_path)
    with run.rank(writer):
        write("out/shard")
        write("out/new/native", manner="child")
    foreign = ["out/notes", "out/other.pt", "out/second/last.pt"]
    for name in foreign:
        write(tmp_path / writer / name, "private")
    run.barrier()
    assert run.seen_on(other) == {
        "out/notes": "copy",
        "out/shard": "x",
        "out/new/native": "x",
    }
    assert ", ".join(foreign) in run.finish()
    restorable = {Path(each).name for each in run.watchers[writer].files.paths()}
    assert restorable == {"shard", "native"}


def test_the_files_of_another_run_stay_even_in_a_new_folder(run):
    with run.rank("desk"):
        write("out/shard")
    other = WriteWatcher(WrittenFiles(run.desk, run.desk / "runs/other" / RECORDS_FOLDER))
    with chdir(run.desk), other.install():
        write("out/other.pt")
    run.barrier()
    assert (run.seen_on("laptop"), run.finish()) == ({"out/shard": "x"}, "")


def test_a_native_writer_replaces_its_result_of_an_earlier_run(tmp_path):
    for text in ("1", "22"):
        shutil.rmtree(tmp_path / "desk/runs", ignore_errors=True)
        run = TwoFolders(tmp_path)
        with run.rank("laptop"):
            write("out/model.h5", text, manner="child")
        assert (run.finish(), contents(run.desk)) == ("", {"out/model.h5": text})


def test_a_file_that_the_user_deletes_before_a_program_runs_stays_elsewhere(run):
    with run.rank("laptop"):
        write("out/1")
    run.barrier()
    (run.laptop / "out/1").unlink()
    with run.rank("laptop"):
        run.watchers["laptop"]._scan.run_program(write, "out/2", manner="child")
    run.finish()
    assert contents(run.desk).keys() == {"out/1", "out/2"}


def test_a_folder_that_the_script_has_emptied_is_its_own(tmp_path):
    for name in ("out/model.h5", "logs/.gitkeep"):
        write(tmp_path / "laptop" / name)
    run = TwoFolders(tmp_path)
    with run.rank("laptop"):
        shutil.rmtree("out")
        for name in ("out/model.h5", "logs/events"):
            write(name, "new", manner="child")
    assert (run.finish(), contents(run.desk).keys()) == ("", {"out/model.h5", "logs/events"})


@pytest.mark.slow
@pytest.mark.parametrize(("writer", "reader"), [NAMES, NAMES[::-1]])
@pytest.mark.parametrize("name", ["last.pt", "out/last.pt"])
@pytest.mark.parametrize("order", ["write step read", "read step write", "write barrier read"])
def test_a_stale_file_that_a_rank_opens_by_name_is_named(run, writer, reader, name, order):
    with run.rank(writer):
        write(name, "old")
    run.barrier()
    run.seen_on("laptop")
    for action in order.split():
        if action in ("step", "barrier"):
            getattr(run, action)()
        else:
            with run.rank(writer if action == "write" else reader):
                write(name, "newer") if action == "write" else Path(name).read_text()
    expected = f"A rank may have missed {name}" if order == "write step read" else ""
    assert run.finish().partition(" or read")[0] == expected


def test_a_stale_file_from_before_the_run_is_named(tmp_path):
    write(tmp_path / "laptop/out/last.pt", "old")
    os.utime(tmp_path / "laptop/out/last.pt", ns=(1, 1))
    run = TwoFolders(tmp_path)
    with run.rank("desk"):
        write("out/last.pt", "newer")
    with run.rank("laptop"):
        assert Path("out/last.pt").read_text() == "old"
    assert "may have missed out/last.pt" in run.finish()


@pytest.mark.parametrize(("first", "other"), [NAMES, NAMES[::-1]])
@pytest.mark.parametrize("has_barrier", [False, True])
def test_a_file_that_an_early_listing_of_the_project_lacks_is_named(run, first, other, has_barrier):
    for name in NAMES:
        with run.rank(name):
            write(f"{name}.json")
            os.listdir()  # as an import does
    run.barrier() if has_barrier else run.step()
    with run.rank(first):
        assert len([each.read_text() for each in Path().glob("*.json")]) == 1 + has_barrier
    expected = "" if has_barrier else f"A rank may have missed {other}.json"
    assert run.finish().partition(" or read")[0] == expected


@pytest.mark.parametrize(("writer", "other"), [NAMES, NAMES[::-1]])
def test_a_changed_folder_beyond_the_limits_of_a_scan_is_named(
    tmp_path, monkeypatch, writer, other
):
    monkeypatch.setattr(folder_scan, "MAX_OUTPUT_ENTRIES", 8)
    monkeypatch.setattr(folder_scan, "MAX_FOLDER_ENTRIES", 3)
    for number in range(5):
        write(tmp_path / writer / f"data/{number}")
    os.utime(tmp_path / writer / "data", ns=(1, 1))
    run = TwoFolders(tmp_path)
    with run.rank(writer):
        os.mkdir("cache")
        for name in (*(f"cache/{number}" for number in range(5)), "out/shard"):
            os.makedirs(os.path.dirname(name), exist_ok=True)
            write(name, manner="child")
    run.barrier()
    assert "out/shard" in contents(tmp_path / other)
    notes = run.finish()
    assert [each.split()[5] for each in notes.splitlines()] == ["cache/"], notes


@pytest.mark.parametrize("has_written", [True, False])
def test_a_programs_files_below_the_unscanned_entries_are_named(tmp_path, monkeypatch, has_written):
    monkeypatch.setattr(folder_scan, "MAX_FOLDER_ENTRIES", 3)
    data = tmp_path / "laptop/data"
    for number in range(5):
        write(data / f"{number}/scans/image")
    for folder in (data, *data.glob("**/")):
        os.utime(folder, ns=(1, 1))
    run = TwoFolders(tmp_path)
    unscanned = data / os.listdir(data)[-1] / "scans/features"
    run.watchers["laptop"]._scan.run_program(unscanned.touch if has_written else unscanned.exists)
    run.barrier()
    assert ("data/" in run.finish()) == has_written


@pytest.mark.parametrize("is_reported_version_sent", [False, True])
def test_a_lost_machine_that_has_sent_a_newer_version_than_it_reported_lacks_nothing(
    run, is_reported_version_sent
):
    with run.rank("laptop"):
        write("log", "1")
    run.sync.report()
    if is_reported_version_sent:
        run.sync.work()
    with run.rank("laptop"):
        write("log", "12")
    run.sync.work()
    assert "has not sent" not in run.lose_laptop()
    assert contents(run.desk) == {"log": "12"}


@pytest.mark.slow
@pytest.mark.parametrize(("writer", "reader"), [NAMES, NAMES[::-1]])
@pytest.mark.parametrize("check", [lambda: os.path.exists("out/a"), lambda: Path("out").is_dir()])
@pytest.mark.parametrize(
    "order",
    [
        "write step check",
        "check write check",
        "check step write",
        "check write",
        "write barrier check",
    ],
)
def test_a_file_that_a_rank_checks_too_early_is_named(run, writer, reader, check, order):
    for action in order.split():
        if action in ("step", "barrier"):
            getattr(run, action)()
        else:
            with run.rank(writer if action == "write" else reader):
                write("out/a") if action == "write" else check()
    expected = (
        "A rank may have missed out/a" if order in ("write step check", "check write check") else ""
    )
    assert run.finish().partition(" or read")[0] == expected


def test_a_missing_file_that_a_rank_creates_or_waits_for_is_not_named(run):
    for name in NAMES:
        with run.rank(name):
            assert not os.path.exists("data/rows")
            write("data/rows")
            os.makedirs(f"out/{name}")
            write(f"out/{name}/done")
    with run.rank("desk"):
        assert not os.path.exists("out/laptop/done")
    run.sync.work()
    with run.rank("desk"):
        assert os.path.exists("out/laptop/done")
    assert not run.finish()


@pytest.mark.parametrize(("writer", "reader"), [NAMES, NAMES[::-1]])
@pytest.mark.parametrize("look", ["list", "check", "own"])
def test_a_hidden_folder_in_which_a_rank_looks_for_others_files_is_named(run, writer, reader, look):
    for name in NAMES:
        with run.rank(name):
            write(f".parts/{name}")
    run.barrier()
    with run.rank(reader):
        if look == "own":
            Path(".parts", reader).read_text()
        else:
            os.listdir(".parts") if look == "list" else os.path.exists(f".parts/{writer}")
    told = run.finish()
    assert "Other machines do not get .parts" in told
    assert ".parts/ may be incomplete" in told if look != "own" else "incomplete" not in told


def test_a_barrier_lists_only_changed_folders_while_a_child_runs(tmp_path, monkeypatch):
    for name in ("data/a/1", "data/b/1"):
        write(tmp_path / name)
    time.sleep(0.05)  # File times are coarse.
    scan = folder_scan.FolderScan(WrittenFiles(tmp_path, tmp_path / ".records"))
    scan.note_child()
    write(tmp_path / "data/b/2")
    listed = []
    original = folder_scan._list
    monkeypatch.setattr(folder_scan, "_list", lambda p, n: listed.append(p) or original(p, n))
    assert scan.find("children", 0).unexplained == ["data/b/2"]
    assert listed == [tmp_path, tmp_path / "data/b"]


@pytest.mark.parametrize(("writer", "reader"), [NAMES, NAMES[::-1]])
@pytest.mark.parametrize(
    "order",
    [
        *("delete step check", "rename step check", "check step delete"),
        *("delete barrier check", "delete check clean"),
    ],
)
def test_a_deleted_file_that_a_rank_still_finds_is_named(run, writer, reader, order):
    with run.rank(writer):
        write("out/lock")
    run.barrier()
    run.seen_on("laptop")
    actions = {
        "delete": (writer, os.remove),
        "rename": (writer, lambda _: os.rename("out", "old")),
        "check": (reader, lambda name: os.path.exists(name)),
        "clean": (reader, os.remove),
    }
    for action in order.split():
        if action in actions:
            with run.rank(actions[action][0]):
                actions[action][1]("out/lock")
        else:
            getattr(run, action)()
    expected = "A rank may have missed out/lock" if order.endswith("step check") else ""
    assert run.finish().partition(" or read")[0] == expected


@pytest.mark.parametrize("limit", ["MAX_FOLLOWED_IN_FOLDER", "MAX_MISSED"])
@pytest.mark.parametrize("written", ["out/b", "other/b"])
def test_a_change_among_more_reads_than_are_followed_is_named(run, monkeypatch, limit, written):
    monkeypatch.setattr(f"coterie.scripts.ranks.files.folder_uses.{limit}", 0)
    with run.rank("desk"):
        write("out/a" if limit == "MAX_MISSED" else "out/b")
    run.barrier()
    with run.rank("desk"):
        write(written, "newer")
    with run.rank("laptop"), suppress(FileNotFoundError):
        Path("out/b").read_text()
    expected = "A rank may have missed out/b" if written == "out/b" else ""
    assert run.finish().partition(" or read")[0] == expected


@pytest.mark.parametrize("has_ranks", [True, False])
@pytest.mark.parametrize("writers", [["laptop"], NAMES])
def test_appended_lines_that_stay_on_a_joined_machine_fail_the_run(tmp_path, writers, has_ranks):
    for name in NAMES:
        write(tmp_path / name / "results.csv", "old\n")
        os.utime(tmp_path / name / "results.csv", (1, 1))
    run = TwoFolders(tmp_path)
    run.sync.is_main = None if has_ranks else lambda: True
    for name in writers:
        with run.rank(name), open("results.csv", "a") as file:
            file.write("new\n")
    os.utime(run.desk / "results.csv", (time.time() + 1,) * 2 if "desk" in writers else (1, 1))
    run.finish()
    assert ("results.csv on laptop" in run.hub.failure) == ("desk" not in writers or not has_ranks)
