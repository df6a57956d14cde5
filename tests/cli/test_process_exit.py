"""A command's process ends, whatever threads it leaves behind."""

import pytest

pytestmark = pytest.mark.processes

COMMAND = """
import atexit, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from coterie.cli import app, main

pool, never = ThreadPoolExecutor(1), threading.Event()

@app.command()
def idle_pool():
    threading.Thread(target=never.wait, daemon=True).start()
    pool.submit(lambda: (time.sleep(0.1), print("written")))

@app.command()
def interrupted():
    pool.submit(never.wait)
    raise KeyboardInterrupt

atexit.register(print, "cleaned up")
main()
"""


def test_work_of_a_thread_pool_is_finished_and_its_idle_thread_is_not_waited_for(desk):
    finished = desk.finish(desk.python("-c", COMMAND, "idle-pool"))
    assert (finished.code, finished.out) == (0, "written\ncleaned up\n")


def test_after_ctrl_c_no_thread_is_waited_for(desk):
    finished = desk.finish(desk.python("-c", COMMAND, "interrupted"))
    assert (finished.code, finished.out) == (130, "cleaned up\n")
