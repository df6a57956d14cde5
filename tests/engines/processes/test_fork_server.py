"""A forked process behaves like a new interpreter, which replaces it where forking is unsafe."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import psutil
import pytest

from coterie.machine.processes.child_process import EXIT_UNKNOWN, NO_PID, kill_and_wait
from coterie.machine.processes.fork_client import ForkServer, ModuleCommand, agent_environment
from coterie.machine.processes.parent_process import is_alive
from tests.support.desk import SOURCES

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="forks")]

SERVER = """
import os, signal, threading, time
from coterie.machine.processes.fork_server import serve
serve(lambda code: exec(code) or "")
"""
CHILD = "import json, os, random, sys, time\nexec(sys.argv[1])"


def wait_for(condition):
    deadline_s = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def exit_code(process):
    wait_for(lambda: process.poll() is not None)
    return process.poll()


class Forks(ExitStack):
    def __init__(self, log):
        super().__init__()
        self.log = log

    def serve(self, code=""):
        self.server = self.enter_context(ForkServer.start("server", code))

    def start(self, code, stdin=subprocess.DEVNULL, **variables):
        command = ModuleCommand(["child", code], agent_environment() | variables, self.log)
        process = command.start(self.server, stdin)
        self.callback(kill_and_wait, process)
        return process

    def evaluate(self, expression, **variables):
        assert exit_code(self.start(f"print(json.dumps({expression}))", **variables)) == 0
        return json.loads(self.log.read_text().splitlines()[-1])


@pytest.fixture
def forks(tmp_path, monkeypatch):
    (tmp_path / "server.py").write_text(SERVER)
    (tmp_path / "child.py").write_text(CHILD)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{SOURCES}")
    with Forks(tmp_path / "log") as forks:
        yield forks


def test_children_have_their_own_seeds_variables_and_files(forks, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "2")  # NumPy then starts a thread.
    forks.serve("import numpy.random")
    draws = "[random.random(), sys.modules['numpy'].random.rand()]"
    assert len({*forks.evaluate(draws), *forks.evaluate(draws)}) == 4
    for name in ("COTERIE_MEMORY_BYTES", "CUDA_VISIBLE_DEVICES"):
        seen = forks.evaluate(f"[os.getppid(), os.environ['{name}']]", **{name: "7"})
        assert seen == [forks.server.pid, "7"]
    forks.start("time.sleep(120)")
    assert forks.evaluate("os.listdir('/proc/self/fd')") == ["0", "1", "2", "3"]


def test_a_module_that_the_server_has_imported_runs_without_a_warning(forks):
    forks.serve("import json.tool")
    command = ModuleCommand(["json.tool", "--help"], agent_environment(), forks.log)
    assert exit_code(command.start(forks.server, subprocess.DEVNULL)) == 0
    assert forks.log.read_text().startswith("usage")


def test_exit_codes_input_and_signals_work_as_for_a_child(forks):
    forks.serve()
    assert exit_code(forks.start("1 / 0")) == 1
    assert "ZeroDivisionError" in forks.log.read_text()
    reader = forks.start("sys.exit(int(sys.stdin.read()))", subprocess.PIPE)
    sleeper = forks.start("time.sleep(120)")
    with reader.stdin:
        reader.stdin.write(b"7")
    assert exit_code(reader) == 7
    wait_for(lambda: sleeper.pid != NO_PID)
    assert psutil.Process(sleeper.pid).cmdline()[1:5] == ["-P", "-m", "child", "time.sleep(120)"]
    for pid in (forks.server.pid, sleeper.pid):
        os.kill(pid, signal.SIGTERM)
    assert exit_code(sleeper) == -signal.SIGTERM


@pytest.mark.slow
@pytest.mark.parametrize(
    ("preload", "variables", "reason"),
    [
        ("threading.Thread(target=time.sleep, args=[120]).start()", {}, "started a thread"),
        ("os.eventfd(0)", {}, "event queue"),
        ("", {"HF_HOME": "elsewhere"}, "HF_HOME has changed"),
        ("import missing_library", {}, ""),
    ],
)
def test_a_new_interpreter_is_started_if_forking_is_unsafe(forks, preload, variables, reason):
    forks.serve(preload)
    assert [forks.evaluate("os.getppid()", **variables) for _ in range(2)] == [os.getpid()] * 2
    assert reason in forks.log.read_text()


def test_a_process_that_is_killed_during_the_imports_never_runs(forks):
    forks.serve("signal.raise_signal(signal.SIGSTOP)")
    server = psutil.Process(forks.server.pid)
    wait_for(lambda: server.status() == psutil.STATUS_STOPPED)
    kill_and_wait(process := forks.start("print('ran')"))
    assert process.poll() == -signal.SIGKILL
    server.resume()
    assert forks.evaluate("os.getppid()") == server.pid
    wait_for(lambda: not server.children())
    assert "ran" not in forks.log.read_text()


def test_children_outlive_the_server_and_can_still_be_killed(forks):
    forks.serve()
    process = forks.start("time.sleep(120)")
    wait_for(lambda: process.pid != NO_PID)
    os.kill(forks.server.pid, signal.SIGKILL)
    wait_for(lambda: not is_alive(forks.server.pid))
    assert forks.evaluate("os.getppid()") == os.getpid()
    assert process.poll() is None
    kill_and_wait(process)
    assert process.poll() == EXIT_UNKNOWN
