"""A program that checks the processes, signals and locks of `machine/`."""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

from coterie.machine.console import standard_streams
from coterie.machine.files import file_locks, shared_reads
from coterie.machine.host import lent_agents
from coterie.machine.processes import child_process, signals
from coterie.machine.processes.parent_process import die_with_parent, is_alive
from coterie.machine.processes.process_replacement import RestartableCommand

PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}


def start(function, **options):
    command = [sys.executable, __file__, function.__name__]
    return child_process.start_process(command, is_detached=True, bufsize=0, **PIPES, **options)


def wait_until(condition):
    deadline_s = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def report_signals():
    signals.receive_signals()
    signal.signal(signal.SIGINT, lambda *_: print("中断", flush=True))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    print(os.getpid(), sys.prefix, flush=True)
    wait_until(lambda: False)


def check_signals():
    child = start(report_signals)
    assert child.stdout.readline().decode().strip() == f"{child.pid} {sys.prefix}"
    assert standard_streams.read_available(child.stdout.fileno()) == b""
    child.send_signal(signal.SIGINT)
    while not (text := standard_streams.read_available(child.stdout.fileno())):
        time.sleep(0.05)
    assert text.decode().strip() == "中断"
    child.terminate()
    assert child.wait() == 7


def ignore_sigterm():
    die_with_parent(psutil.Process().ppid())
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    print(os.getpid(), flush=True)
    wait_until(lambda: False)


def have_a_child():
    signals.receive_signals()
    child_process.start_process([sys.executable, __file__, "ignore_sigterm"]).wait()


def check_kills():
    for end in (child_process.kill_group, lambda child: child.terminate()):
        child = start(have_a_child)
        grandchild = int(child.stdout.readline())
        end(child)
        assert child_process.exit_code_if_silent(child.wait()) < 0
        wait_until(lambda pid=grandchild: not is_alive(pid))


def keep_lock():
    file_locks.keep_parents_lock(Path("lock"))
    print(flush=True)
    sys.stdin.read()


def is_locked():
    with open("lock", "rb") as file:
        assert file.read() == b"owner"
        return not file_locks.lock(file.fileno(), is_shared=True)


def check_locks():
    with open("lock", "wb", buffering=0) as file:
        file.write(b"owner")
        assert file_locks.lock(file.fileno())
        assert is_locked()
        child = start(keep_lock, inherited=[file.fileno()])
        child.stdout.readline()
    assert is_locked()
    child.kill()
    assert child.wait() == -9
    wait_until(lambda: not is_locked())
    descriptor = os.open("lock", os.O_RDWR)
    assert file_locks.lock(descriptor)
    file_locks.remove_and_unlock(Path("lock"), descriptor)
    assert not Path("lock").exists()


def check_shared_reads():
    Path("log.new").write_bytes(b"first\r\n")
    change = "open('log.new', 'ab').write(b'second'); import os; os.replace('log.new', 'log')"
    with shared_reads.open_shared(Path("log.new")) as file:
        subprocess.run([sys.executable, "-c", change], check=True)
        assert file.read() == b"first\r\nsecond"
    with suppress(FileNotFoundError), shared_reads.open_shared(Path("log.new")):
        raise AssertionError("The file was not renamed.")


def restart_once():
    command = RestartableCommand([sys.executable, __file__, "restart_once"], {})
    command.prepare({})
    print(os.environ.get("TURN", "first"), flush=True)
    if "TURN" not in os.environ:
        command.restart({"TURN": "second"})
    sys.exit(5)


def check_restart():
    child = start(restart_once)
    assert child.communicate()[0].split() == [b"first", b"second"]
    assert child.returncode == 5


def run_as_daemon():
    Path("daemon.new").write_text(str(os.getpid()))
    os.replace("daemon.new", "daemon")
    wait_until(lambda: False)


def leave_a_daemon():
    lent_agents.follow_lender()
    variables = {n: v for n, v in os.environ.items() if n != lent_agents.LOAN_VARIABLE}
    streams = dict.fromkeys(PIPES, subprocess.DEVNULL)
    command = [sys.executable, __file__, "run_as_daemon"]
    child_process.start_process(command, is_detached=True, env=variables, **streams)


def check_daemons():
    """A daemon that has lost its parent and its variable still belongs to its job."""
    loan = lent_agents.Loan(f"check-{os.getpid()}", os.getpid(), os.getcwd(), "a job")
    family = lent_agents.Family(0, loan)
    variables = {lent_agents.LOAN_VARIABLE: loan.mark, "XDG_CONFIG_HOME": os.getcwd()}
    child = start(leave_a_daemon, env=os.environ | variables)
    assert child.wait() == 0, child.stdout.read()
    wait_until(Path("daemon").exists)
    daemon = psutil.Process(int(Path("daemon").read_text()))
    try:
        members = family.members()
        assert daemon in members
        assert psutil.Process() not in members
    finally:
        daemon.kill()


def check_all():
    standard_streams.set_up_text_streams()
    for check in (check_signals, check_kills, check_locks, check_shared_reads, check_restart):
        check()
    print("well", "你好")


if __name__ == "__main__":
    globals()[sys.argv[1]]()
