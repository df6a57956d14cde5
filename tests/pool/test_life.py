"""Stopping, resuming, chaining, reporting and removing jobs."""

import json
import re
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from coterie.api.submit import QueuedJob
from coterie.cli import app
from coterie.pool import hosting, job_process, notify
from coterie.pool.loop import SILENCE_S
from coterie.pool.queue import Queue
from coterie.runs.folder.run_lock import exclusive_use
from tests.support.paused_pool import until
from tests.support.virtual_pool import VirtualPool

needs_sh = pytest.mark.skipif(sys.platform == "win32", reason="The commands are for sh.")


@pytest.fixture
def pool(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_POOL", str(tmp_path / "pool"))
    pool = VirtualPool(tmp_path, monkeypatch)
    clock = SimpleNamespace(sleep=lambda seconds: pool.run(1), monotonic=lambda: pool.now_s)
    monkeypatch.setattr("coterie.pool.waiting.time", clock)
    yield pool
    for process in pool.alive():
        pool.kill(process)


@pytest.fixture
def queue(desk, monkeypatch):
    monkeypatch.chdir(desk.folder)
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    desk.job(agents=None)
    return Queue()


def command(line, code=0):
    result = CliRunner().invoke(app, line.split(), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def ends(queue):
    with queue.connect() as connection:
        return [tuple(row) for row in connection.execute("SELECT job, state FROM ends")]


def test_a_stopped_job_keeps_its_steps_and_its_dependants_wait(pool):
    pool.submit("first", 8)
    pool.submit("second", 2, after_jobs=[1])
    pool.run_until(lambda: pool.trained["first"])
    assert "stopped" in command("stop first")
    pool.start_pool()
    pool.run(3)
    assert not pool.alive()
    command("wait second", code=1)
    command("resume 1")
    command("wait")
    assert pool.trained == {"first": 8, "second": 2}
    assert ends(pool.queue) == [(1, "done"), (2, "done")]
    assert not pool.loop._jobs._steps


def test_a_failure_is_reported_once_and_retried_with_its_dependants(pool):
    pool.failing.add("a")
    for name, after in {"a": [], "b": [1], "c": [2], "unwanted": [1]}.items():
        pool.submit(name, 1, after_jobs=after)
    command("cancel unwanted")
    pool.drain()
    assert "depends on it" in command("queue clean a", code=1)
    assert "runs after b" in command("resume c", code=2)
    assert "ZeroDivisionError" in command("wait", code=1)
    command("wait")
    command("resume a")
    pool.drain()
    command("wait", code=1)
    pool.failing.clear()
    QueuedJob(1, Path()).resume()
    command("wait")
    assert [*pool.finishes] == ["a", "b", "c"]


def test_cleaning_hides_no_failure_and_no_text_decides_a_state(pool):
    job_process.give_up(pool.queue, pool.submit("a", 1), "The search has stopped it.")
    assert "a stays" in command("queue clean")
    command("wait", code=1)
    command("queue clean")
    assert not pool.queue.entries()


def test_a_job_does_not_resume_in_the_folder_of_another(pool):
    pool.submit("a", 1)
    command("cancel a")
    pool.submit("a", 1)
    assert "Another run" in command("resume 1", code=2)
    pool.drain()
    assert "Another run" in command("resume 1", code=2)


def test_a_failing_job_does_not_wait_for_an_absent_machine(pool):
    pool.run(1)
    pool.machines["second"].is_reachable = False
    pool.now_s += int(SILENCE_S)
    pool.machines["own"].refuses = {"a"}
    pool.submit("a", 1)
    pool.drain(max_s=90)
    assert "when second is back" in pool.entry("a").reason


def test_a_job_waits_for_its_folder_and_for_space(pool, monkeypatch):
    pool.submit("a", 1, folder=str(pool.folder / "away"))
    pool.run(2)
    assert "away is missing" in command("queue")
    Path("away").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=1, free=0))
        pool.run(2)
        assert "is full" in command("queue")
    assert not pool.processes
    command("wait")


def test_the_queue_shows_the_url_of_a_server(pool):
    pool.submit("a", 99, words=["serve"])
    pool.run_until(lambda: pool.devices_of("a"))
    pool.log("a", "run", url="http://127.0.0.1:8123")
    pool.run(3)
    assert "http://127.0.0.1:8123" in command("queue")


def test_a_sweep_is_one_row_and_leaves_nothing_behind(queue):
    command("submit train job.yaml --sweep batch=8,16 --priority=high --name net")
    assert queue.get(1).submission.words == ["train", "job.yaml", "--name", "net"]
    command("stop net-sweep")
    assert "1-2  net-sweep  high      stopped" in command("queue")
    assert "net-sweep-2" in command("queue --all")
    command("cancel net-sweep")
    variables = queue.get(1).submission.plan.variables_path
    command("queue clean")
    assert not variables.exists()
    assert not [*Path("runs").iterdir(), *queue.folder.glob("jobs/*")]


def test_options_after_a_script_are_its_own(queue):
    assert "program gets --priority" in command("submit run --priority low shop.py --priority 3")
    assert queue.get(1).submission.words == ["run", "shop.py", "--priority", "3"]
    assert queue.get(1).priority == -1


@pytest.mark.slow
def test_a_job_file_sees_the_outputs_of_an_earlier_job_beside_its_frozen_code(queue):
    Path("data").mkdir()
    Path("labels.json").write_text("old")
    command("submit run shop.py")
    command("submit --after shop train job.yaml")
    first, second = queue.entries()
    (home := hosting.home_of(first)).create()
    names = ("labels.json", "rows.csv", "data/more.csv")
    for name in names:
        (home.path / home.plan.folder / name).write_text("newer")
    hosting.deliver_files(queue, first)
    hosting.create_workspace(hosting.home_of(second), second)
    for folder in (".", second.submission.root):
        assert {Path(folder, name).read_text() for name in names} == {"newer"}


@pytest.fixture
def cancelled(queue):
    """A cancelled job that has extended one file and created another."""
    Path("history.csv").write_text("old\n")
    command("submit run shop.py")
    home = hosting.home_of(queue.get(1))
    home.create()
    (home.path / home.plan.folder / "history.csv").write_text("old\nnew\n")
    (home.path / home.plan.folder / "model.txt").write_text("half")
    command("cancel shop")
    return queue.get(1)


@pytest.fixture
def rejected(queue):
    """A job whose program has succeeded, but whose output the user has edited meanwhile."""
    Path("history.csv").write_text("old")
    command("submit run shop.py")
    queue.update(1, {}, state="running")
    (home := hosting.home_of(queue.get(1))).create()
    for name in ("history.csv", "model.txt"):
        (home.path / home.plan.folder / name).write_text("the job's")
    Path("history.csv").write_text("mine")
    home.state.result = (0, "")
    home.save()
    job_process._end(queue, queue.get(1), "done")
    assert "coterie queue accept shop" in command("wait", code=1)
    assert not Path("model.txt").exists()
    return queue.get(1)


@pytest.mark.slow
def test_a_rejected_result_is_accepted_once(queue, rejected):
    command("queue accept shop")
    assert queue.get(1).state == "done"
    assert [Path(n).read_text() for n in ("history.csv", "model.txt")] == ["mine", "the job's"]
    assert "no result that waits" in command("queue accept shop", code=2)


@pytest.mark.slow
def test_a_rejected_job_resumes_without_its_first_attempt(rejected):
    command("resume shop")
    state = hosting.home_of(rejected).state
    assert (state.result, state.is_void) == (None, True)
    command("cancel shop")
    assert not Path("model.txt").exists()


def test_a_cancelled_job_cannot_be_accepted(cancelled):
    assert "coterie resume shop" in command("queue accept shop", code=2)


def test_a_retry_starts_with_the_files_of_the_first_try(cancelled):
    command("resume shop")
    (home := hosting.home_of(cancelled)).create()
    for folder in (Path(), home.path / home.plan.folder):
        assert (folder / "history.csv").read_text() == "old\n"
        assert not (folder / "model.txt").exists()


def test_a_retry_is_refused_after_an_output_has_changed(cancelled):
    Path("history.csv").write_text("mine")
    assert "history.csv" in command("resume shop", code=2)
    assert Path("history.csv").read_text() == "mine"


def test_removing_a_run_keeps_the_only_copies_of_files(cancelled):
    command("runs rm shop")
    assert not hosting.home_of(cancelled).path.exists()
    assert [each.name for each in Path("runs").iterdir()] == ["shop.files"]
    assert Path("runs/shop.files/history.csv").read_text() == "old\nnew\n"
    command("runs rm --files shop")
    assert not [*Path("runs").iterdir()]
    assert Path("model.txt").read_text() == "half"


@needs_sh
def test_an_end_is_notified_once_and_a_hanging_command_is_killed(queue, monkeypatch):
    command("submit train job.yaml")
    job_process.give_up(queue, queue.get(1), "$(echo 错); 'x")
    for _ in range(2):
        assert not notify.notify(queue, 1, 'echo "$COTERIE_JOB_ID $COTERIE_JOB_REASON" >> told')
    assert Path("told").read_text("utf-8") == "1 $(echo 错); 'x\n"
    command("resume 1")
    command("cancel 1")
    monkeypatch.setattr(notify, "TIMEOUT_S", 0.01)
    assert "was killed" in notify.notify(queue, 2, "sleep 600")


@needs_sh
@pytest.mark.processes
@pytest.mark.slow
def test_a_real_chain_is_retried_and_notified_across_a_kill(queue, desk, tmp_path_factory):
    told = tmp_path_factory.mktemp("notify") / "told"
    Path("log.txt").write_text("old\n")
    Path("a.sh").write_text("echo new >> log.txt; cp data.txt out.json")
    command("submit sh a.sh")
    command("submit --after a cp out.json copy.json")
    words = ("pool", "--listen=127.0.0.1:0", f"--notify=echo $COTERIE_JOB_STATE >> {told}")
    first = desk.start(*words)
    command("wait", code=1)
    first.kill()
    Path("data.txt").write_text("1")
    command("resume a")
    desk.start(*words)
    command("wait")
    assert (Path("log.txt").read_text(), Path("copy.json").read_text()) == ("old\nnew\n", "1")
    until(lambda: told.exists() and told.read_text().count("done") == 2)
    assert sorted(told.read_text().split()) == ["done", "done", "failed", "failed"]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("stopped", "named"), [("net", ["serve-net", "serve-net-2"]), ("serve-net", ["serve-net-2"])]
)
def test_stop_names_every_server_of_the_model_that_continues(queue, desk, stopped, named):
    for name in ("net", "serve-net", "serve-net-2", "serve-net-3", "serve-network"):
        (desk.runs / name).mkdir(parents=True)
        (desk.runs / name / "events.jsonl").touch()
    with ExitStack() as stack:
        for name in (*named, "serve-network"):
            stack.enter_context(exclusive_use(desk.runs / name))
        assert re.findall(r"Use: coterie stop (\S+)", command(f"stop {stopped}")) == named


@pytest.mark.slow
def test_a_direct_run_and_its_server_stop_and_resume(queue, desk):
    training = desk.start("train", desk.job(agents=None, until={"epochs": 10**6}))
    desk.await_event(lambda event: event["kind"] == "progress")
    command("stop small")
    assert desk.finish(training).code == 130
    desk.start("resume", "small")
    desk.await_event(lambda event: event.get("resumed_from"))
    command("stop small")
    for words in (("serve", "small", "--port=0", "--name=net"), ("resume", "serve-net")):
        server = desk.start(*words, "--json")
        assert json.loads(server.stdout.readline())["model"] == "net"
        command("stop serve-net")
        desk.finish(server)
    command("runs rm small serve-net")
    assert not [*desk.runs.iterdir()]
