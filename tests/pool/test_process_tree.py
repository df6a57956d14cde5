"""A job is all its processes: it waits for them, and its limits reach them."""

import json
import os
import re
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from coterie.cluster.workspaces.session import EXIT_FILE, Setup
from coterie.machine.host import lent_agents
from coterie.machine.host.identity import machine_id
from coterie.machine.host.lent_agents import Family
from coterie.machine.host.pause import lending_folder
from coterie.machine.host.stray_processes import StrayProcesses
from coterie.machine.processes.parent_process import is_alive
from coterie.pool import time_limit
from coterie.pool.hosting import BACKGROUND_STOPPED, home_of
from coterie.pool.lending import background, lent_process, visiting_process
from coterie.pool.lending.background import Background
from coterie.pool.lending.lent_process import LentProcess
from tests.support import like_windows, process_checks
from tests.support.paused_pool import PausedPool, until
from tests.support.private_network import SOURCES, private_network

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="It uses setsid and env -i.")
WORKER = """
import os, pathlib, signal, sys, time

signal.signal(signal.SIGTERM, lambda *_: sys.exit(pathlib.Path("saved").write_text("1")))
pathlib.Path("pid.new").write_text(str(os.getpid()))
os.replace("pid.new", "pid")
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
print("finished", flush=True)
pathlib.Path("model").write_text("weights")
"""
AGENT = """
import subprocess, sys
from coterie.machine.host.lent_agents import follow_lender

follow_lender()
subprocess.run(sys.argv[1], shell=True)
"""
WORK = f"{sys.executable} -S worker.py go"
HABITS = {
    "daemon": f"(env -i setsid {WORK} >/dev/null 2>&1 &)",
    "nohup": f"nohup {WORK} >log 2>&1 &",
    "pipe": f"{WORK} &",
}


class StandInVisit:
    is_leaving = is_dismissed = is_over = False
    error = None

    def __init__(self, folder, setup):
        self.own_folder = folder
        self.setup = setup
        self.users = set()

    def end(self, exit_code):
        self.is_over = True


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start a shell command as a queued command or from a script's agent, on a lent device."""
    (tmp_path / "worker.py").write_text(WORKER)
    (tmp_path / "stand_in.py").write_text(AGENT)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{SOURCES}")
    machine_id.cache_clear()
    lending_folder().mkdir(parents=True)
    started = []

    def launch(arguments, **options):
        return LentProcess(arguments, {}, title="a job", **({"log": tmp_path / "out"} | options))

    def begin(kind, line):
        variables = dict(os.environ)
        if kind == "script with secrets":
            variables |= {"COTERIE_SECRETS": "TOKEN", "TOKEN": "worker.py"}
        if kind == "command on Windows":
            variables["PYTHONPATH"] = like_windows.python_path(tmp_path)
        words = ["sh", "-c", line] if kind.startswith("command") else []
        visit = StandInVisit(tmp_path, Setup(sys.executable, variables, words, str(tmp_path)))
        process = visiting_process.VisitingProcess(visit, ["stand_in", line], 1, launch, True)
        started.append(process)
        until(lambda: process.poll() is not None or (process.awaited() and pid_file.exists()))
        return process, int(pid_file.read_text())

    pid_file = tmp_path / "pid"
    yield begin
    for process in started:
        process.kill()
    machine_id.cache_clear()


@pytest.mark.slow
@needs_linux
@pytest.mark.processes
@pytest.mark.parametrize(
    ("kind", "habit"),
    [
        *(("command", habit) for habit in HABITS),
        ("script", "daemon"),
        ("script with secrets", "pipe"),
        ("command on Windows", "nohup"),
    ],
)
def test_a_job_ends_with_its_last_process(start, tmp_path, kind, habit):
    process, pid = start(kind, HABITS[habit])
    assert process.poll() is None
    script = "***" if "secrets" in kind else "worker.py"
    assert process.awaited().endswith(f" -S {script} go` (process {pid})")
    assert pid in process.pids()  # Otherwise, its GPU memory would count as the owner's.
    (tmp_path / "go").touch()
    until(lambda: process.poll() is not None)
    assert (process.poll(), process.awaited()) == (0, "")
    assert (tmp_path / "model").read_text() == "weights"
    assert (tmp_path / EXIT_FILE).exists() == kind.startswith("command")


@pytest.mark.slow
@needs_linux
@pytest.mark.processes
@pytest.mark.parametrize("kind", ["command", "script"])
@pytest.mark.parametrize("cause", ["cancel", "pause"])
def test_a_daemon_can_save_and_its_job_is_not_complete(start, tmp_path, kind, cause):
    process, pid = start(kind, HABITS["daemon"])
    if kind == "script":
        until(lambda: _keeper_handles_sigterm(process))
    if cause == "pause":
        assert lent_agents.stop_lent_agents() == [("a job", False)]
    else:
        process.stop()
    until(lambda: process.poll() is not None)
    assert not is_alive(pid)
    assert (tmp_path / "saved").exists()
    exit_codes = [path.read_text() for path in tmp_path.glob(EXIT_FILE)]
    assert exit_codes == ([] if kind == "command" else ["143"])


def _keeper_handles_sigterm(process):
    process.poll()
    for pid in process.pids():
        if is_alive(pid) and background.__name__ in psutil.Process(pid).cmdline():
            caught = Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0]
            return bool(int(caught, 16) & 1 << 14)
    return False


def test_the_time_of_earlier_starts_counts_until_the_job_is_resumed(tmp_path, monkeypatch):
    monkeypatch.setattr(time_limit, "RETRY_S", 0.001)
    ended = threading.Event()
    (used := tmp_path / time_limit.USED_FILE).write_text("3000")
    with time_limit.limiting_time(tmp_path, 7200, ended.set):
        pass
    assert float(used.read_text()) > 3000
    assert not ended.is_set()
    with time_limit.limiting_time(tmp_path, 3000, ended.set):
        assert ended.wait(60)
    time_limit.forget_used_time(tmp_path)
    assert not used.exists()


@needs_linux
@pytest.mark.processes
@pytest.mark.slow
def test_a_job_object_holds_a_daemon_without_its_variables(tmp_path):
    variables = os.environ | {"PYTHONPATH": like_windows.python_path(tmp_path)}
    command = [sys.executable, process_checks.__file__, "check_daemons"]
    subprocess.run(command, cwd=tmp_path, env=variables, check=True)


@needs_linux
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "folder", "has_limit", "is_named"),
    [
        ("", "/", False, True),
        ("", "/", True, False),  # It cannot be the job's, because it lacks the limit.
        ("XPC_SERVICE_NAME=org.example.editor", "/", False, False),
        (f"{lent_agents.LOAN_VARIABLE}=another", "/", False, False),
        ("", "workspace", True, True),  # A service has started it.
    ],
)
def test_a_process_that_may_be_the_job_s_is_named(
    tmp_path, monkeypatch, variables, folder, has_limit, is_named
):
    (tmp_path / "workspace").mkdir()
    if not has_limit:
        monkeypatch.delattr(psutil, "RLIMIT_LOCKS")

    def start_daemon():
        line = f"env -i {variables} setsid sleep 60 >/dev/null 2>&1 & echo $!"
        pid = subprocess.check_output(line, shell=True, cwd=tmp_path / folder)
        daemon = psutil.Process(int(pid))
        cleaning.callback(daemon.kill)
        until(lambda: daemon.name() == "sleep")
        return daemon

    with ExitStack() as cleaning:
        earlier = start_daemon()
        strays = StrayProcesses()
        daemon = start_daemon()
        if daemon.ppid() != 1:
            pytest.skip("Another process than the first one adopts daemons here.")
        found = strays.find(tmp_path / "workspace")
    assert (daemon in found, earlier in found) == (is_named, False)


@pytest.mark.processes
@pytest.mark.slow
def test_a_job_at_home_names_what_a_service_still_runs_in_its_workspace(site):
    (site.desk.folder / "main.sh").write_text("pwd -P > place; until [ -e go ]; do sleep 0.1; done")
    site.desk.run("submit", "sh", "main.sh")
    site.desk.run("pause", "--end")
    until((site.desk.folder / "place").exists)
    service = site.desk.python("-c", SERVICE, str(site.desk.folder / "place"))
    until(lambda: not site.queue.active())
    job = site.queue.get(1)
    assert job.state == "failed"
    assert "`sleep` (process " in job.reason, service.output


SERVICE = """
import pathlib, subprocess, sys

folder = pathlib.Path(pathlib.Path(sys.argv[1]).read_text().strip())
with subprocess.Popen(["sleep", "60"], cwd=folder):
    (folder / "go").touch()
"""
SCRIPT = """
import subprocess, sys
from multiprocessing import resource_tracker

resource_tracker.ensure_running()
subprocess.Popen([sys.executable, "worker.py", sys.argv[1]])
"""


@pytest.fixture
def site(tmp_path):
    with private_network(tmp_path, "desk", "laptop") as hosts:
        site = PausedPool(*hosts)
        (site.desk.folder / "worker.py").write_text(WORKER)
        (site.desk.folder / "main.py").write_text(SCRIPT)
        yield site


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("program", ["python", "run", "run --script-mode=real-ranks --ranks=1"])
def test_a_job_waits_for_its_processes_across_a_restart_of_the_pool(site, program):
    site.desk.run("submit", "--input", ".", *program.split(), "main.py", "go")
    site.join()
    until(lambda: not site.queue.active() or any(d["awaited"] for d in site.queue.devices()))
    site.pool.process.kill()
    site.pool.process.wait()
    site.desk.start("pool")
    until(site.queue.has_pool)
    (job,) = json.loads(site.desk.run("queue", "--json"))["jobs"]
    assert job["state"] == "running"
    assert "worker.py go` (process " in job["reason"]
    assert "on laptop" in job["reason"]
    assert "relay" not in job["reason"]
    site.desk.start("wait").await_output("main: Its main process has ended")
    pid = re.search(r"process ([0-9]+)", job["reason"])[1]
    Path(f"/proc/{pid}/cwd/go").touch()
    until(lambda: not site.queue.active())
    assert site.queue.get(1).state == "done", site.queue.get(1).reason
    assert (site.desk.folder / "model").read_text() == "weights"


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("program", ["python", "run"])
def test_a_time_limit_ends_all_processes_and_delivers_what_they_saved(site, program):
    site.desk.run("submit", "--time-limit", "45s", program, "main.py", "never")
    site.desk.run("pause", "--end")
    until(lambda: not site.queue.active())
    job = site.queue.get(1)
    assert job.state == "failed"
    assert job.reason.startswith("It has reached its time limit of 45.0 s while it waited for `")
    assert (site.desk.folder / "saved").exists()
    assert not is_alive(int((site.desk.folder / "pid").read_text()))


@pytest.mark.processes
@pytest.mark.slow
def test_a_script_whose_background_is_lost_in_a_reboot_is_not_done(site):
    site.desk.run("submit", "run", "main.py", "never")
    site.desk.run("pause", "--end")
    until(lambda: home_of(site.queue.get(1)).state.result)
    site.desk.power_off()
    site.desk.start("pool")
    until(lambda: not site.queue.active())
    job = site.queue.get(1)
    assert job.state == "failed"
    assert job.reason.startswith(BACKGROUND_STOPPED)
    assert "submit it again" in site.desk.run("resume", "main", exit_code=2)


def test_a_process_that_appears_during_a_search_is_awaited(monkeypatch):
    listings = iter([[1, 2], [1, 3]])  # Process 2 forks and exits, and 1 is the one that waits.
    monkeypatch.setattr(psutil, "pids", lambda: next(listings))
    monkeypatch.setattr(Family, "_search", lambda self, pids: [*pids - {2}])
    assert Background(Family(0, lent_agents.Loan("", 0, "", "")), [1], "").processes() == [3]


@needs_linux
@pytest.mark.processes
def test_a_process_is_asked_to_leave_although_ctrl_c_interrupted_the_first_request(
    start, tmp_path, monkeypatch
):
    def interrupt(pid):
        raise KeyboardInterrupt

    monkeypatch.chdir(tmp_path)
    process = LentProcess(["worker", "go"], {}, str(tmp_path), "a job", tmp_path / "out")
    try:
        until((tmp_path / "pid").exists)
        with monkeypatch.context() as patch:
            patch.setattr(lent_process, "cpu_seconds", interrupt)
            with pytest.raises(KeyboardInterrupt):
                process.stop()
        process.stop()
        until((tmp_path / "saved").exists)
    finally:
        process.kill()
