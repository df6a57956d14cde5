from __future__ import annotations

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from coterie.machine.processes.child_process import start_process
from coterie.machine.processes.parent_process import ProcessWatchdog, is_alive

SRC = Path(__file__).parents[2] / "src"


def test_a_zombie_is_not_alive() -> None:
    child = subprocess.Popen([sys.executable, "-c", ""], stdout=subprocess.PIPE)
    assert child.stdout is not None
    child.stdout.read()  # until it has ended
    while is_alive(child.pid):
        os.sched_yield()
    assert child.returncode is None
    child.wait()


def exit_code_after(start_watching: str) -> int:
    """The exit code of a process whose parent has ended before it looked."""
    program = (
        "import time\n"
        "from coterie.machine.processes.parent_process import ProcessWatchdog, die_with_parent\n"
        f"NOBODY = 2**22 + 1\n{start_watching}\ntime.sleep(60)"
    )
    env = {**os.environ, "PYTHONPATH": str(SRC)}
    return subprocess.run([sys.executable, "-c", program], env=env, check=False).returncode


def test_a_process_ends_if_its_parent_has_died_before() -> None:
    assert exit_code_after("die_with_parent(NOBODY)") == -9
    assert exit_code_after("ProcessWatchdog(NOBODY).start()") == 1


def test_the_watchdog_waits_after_a_recent_contact() -> None:
    patient = ProcessWatchdog(2**22 + 1, last_contact_s=lambda: float("inf"))
    patient.start()  # it would end this process


def test_a_child_outlives_the_thread_that_started_it():
    with ThreadPoolExecutor(1) as pool:
        thread_id = pool.submit(threading.get_native_id).result()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        child = pool.submit(start_process, ["cat"], stops_with_parent=True, **pipes).result()
    while Path(f"/proc/self/task/{thread_id}").exists():
        os.sched_yield()
    assert (child.communicate(b"alive")[0], child.returncode) == (b"alive", 0)


def test_a_thread_learns_why_its_child_did_not_start(tmp_path):
    with ThreadPoolExecutor(1) as pool:
        error = pool.submit(start_process, [str(tmp_path / "missing")]).exception()
    assert isinstance(error, FileNotFoundError)
