"""A run fails if a file of its script may be incomplete or outdated at its end."""

import atexit
import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from coterie.cluster.transport.fetch import shared_folder
from coterie.machine.files.atomic_file import atomic_write
from tests.support.two_folders import NAMES, TwoFolders, contents


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_folder, "NEW_FOLDER_NS", 0)
    monkeypatch.setattr(atexit, "register", lambda function: None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    return TwoFolders(tmp_path)


def write(run, machine, name, text="x"):
    with run.rank(machine):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def lose_laptop(run):
    run.hub.exchange(1, [])
    run.hub._peers["laptop"].heard_s -= 60


@pytest.mark.parametrize("has_barrier", [False, True])
def test_a_checkpoint_that_was_renamed_too_early(run, has_barrier):
    for name in NAMES:
        write(run, name, f"tmp/{name}")
    if has_barrier:
        run.barrier()
    with run.rank("desk"):
        os.rename("tmp", "final")
    run.finish()
    assert ("final/" in run.hub.failure) != has_barrier
    assert bool(run.hub.failure) != has_barrier


def test_a_rank_does_not_miss_what_it_renames_itself(run):
    for name in NAMES:
        write(run, name, f"tmp/{name}")
    run.barrier()
    with run.rank("desk"):
        assert "final" not in os.listdir()
        os.rename("tmp", "final")
        assert Path("final/laptop").read_text() == "x"
    assert not run.finish()


def test_a_stale_read(run):
    write(run, "laptop", "lr", "1")
    run.barrier()
    write(run, "desk", "lr", "2")
    run.step()
    with run.rank("laptop"):
        assert Path("lr").read_text() == "1"
    run.finish()
    assert run.hub.failure.startswith("A rank may have missed lr")


@pytest.mark.parametrize("then", ["nothing", "repeat", "rotate"])
@pytest.mark.parametrize("is_reported", [False, True])
def test_a_shard_that_was_lost_with_its_machine(run, is_reported, then):
    for name in NAMES:
        write(run, name, f"step-0/{name}")
    run.sync.work()
    run.step()
    for name in NAMES:
        write(run, name, f"step-1/{name}")
    if is_reported:
        run.sync.report()
    lose_laptop(run)
    if then == "repeat":
        for name in NAMES:
            write(run, "desk", f"step-1/{name}", "again")
    elif then == "rotate":
        with run.rank("desk"):
            shutil.rmtree("step-1")
    run.hub.finish(str)
    assert bool(run.hub.failure) == ("step-1/" in run.hub.failure) == (then == "nothing")
    assert "step-0" not in run.hub.failure


def test_losing_a_machine_that_saves_nothing_is_no_failure(run):
    write(run, "desk", "step-1/model")
    run.lose_laptop()
    assert not run.hub.failure


@pytest.mark.parametrize(("text", "fails"), [("half", True), ("a whole line\n", False)])
def test_a_half_written_file_but_not_a_log(run, text, fails):
    with run.rank("laptop"), suppress(OSError), open("file", "w") as file:
        file.write(text)
        raise OSError
    run.finish()
    assert run.hub.failure.startswith("file is incomplete") == fails


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_result_that_stays_on_a_joined_machine(run, has_trained):
    if has_trained:
        run.step()
    write(run, "laptop", ".out/shard")
    run.finish()
    assert ("saved .out/shard on laptop" in run.hub.failure) == has_trained


@pytest.mark.parametrize("has_exited", [False, True])
def test_a_file_that_was_saved_just_before_its_machine_was_lost(run, has_exited):
    write(run, "laptop", "best.pt", "old")
    run.sync.work()
    write(run, "laptop", "best.pt", "newer")
    watcher = run.watchers["laptop"]
    (watcher.finish if has_exited else watcher.report_saves)()
    run.lose_laptop()
    assert run.hub.failure.startswith("The newest version of best.pt has stayed on laptop")


def test_a_file_is_not_sent_under_its_temporary_name(run):
    with run.rank("laptop"), atomic_write(Path("best.pt")) as partial:
        partial.write_text("weights")
        run.watchers["laptop"].end_closed(float("inf"))
        run.sync.work()
    assert not run.finish()
    assert contents(run.desk) == {"best.pt": "weights"}


def test_saves_cost_one_report_and_logs_cost_none(run):
    watcher, num_before = run.watchers["laptop"], run.link.num_requests
    with run.rank("laptop"), open("log", "a") as log:
        log.write("line\n")
    watcher.report_saves()
    assert run.link.num_requests == num_before
    for name in "abc":
        write(run, "laptop", name)
    for _ in range(3):
        watcher.report_saves()
    assert run.link.num_requests == num_before + 1


@pytest.mark.parametrize("then_succeeds", [False, True])
@pytest.mark.parametrize("writer", NAMES)
def test_only_a_run_that_is_cut_short_names_its_last_save(run, writer, then_succeeds):
    write(run, writer, "step-1/model")
    run.sync.work()
    notes = run.lose_laptop(then_succeeds)
    assert bool(notes) == notes.startswith("step-1/ may be incomplete") == (not then_succeeds)


@pytest.mark.parametrize("has_left", [False, True])
def test_a_main_process_that_was_lost_while_it_exited(run, has_left):
    run.sync.is_main = lambda: True
    run.sync.close() if has_left else run.sync.report()
    run.hub._peers["laptop"].heard_s -= 60
    run.hub.finish(lambda: "laptop")
    assert ("exit handlers" in run.hub.failure) != has_left


@pytest.mark.parametrize("then_trains", [False, True])
def test_a_script_without_steps_has_results_outside_the_project(run, monkeypatch, then_trains):
    monkeypatch.setattr("tempfile.gettempdir", lambda: str(run.top / "temporary"))
    write(run, "laptop", outside := run.top / "predictions.csv")
    os.utime(outside, (0, 0))
    if then_trains:
        run.step()
    run.finish()
    assert ("predictions.csv on laptop" in run.hub.failure) != then_trains
