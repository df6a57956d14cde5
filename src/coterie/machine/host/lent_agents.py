"""Finds and ends the agents that a staying machine has started, with all their descendants.

Each agent records itself, so that `coterie pause` needs no help from the process that started it.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
import zlib
from collections.abc import Collection
from contextlib import suppress
from dataclasses import asdict, dataclass

import psutil

from coterie.errors import EXIT_TERMINATED, JoinError
from coterie.machine import windows
from coterie.machine.files.file_locks import lock
from coterie.machine.host.pause import describe_pause, lending_folder
from coterie.machine.processes.parent_process import ProcessWatchdog
from coterie.machine.processes.signals import send_signal

LOAN_VARIABLE = "COTERIE_LOAN"
# This names the run folder for an agent on the pool's own machine, which reads the data itself.
OWN_MACHINE_VARIABLE = "COTERIE_ON_POOL_MACHINE"
UMASK_VARIABLE = "COTERIE_UMASK"  # of the submitter
OWNER_DEADLINE_S = 5.0  # for an agent to save when the machine's owner wants its device
CLEAN_UP_S = 1.0  # for the processes that an agent leaves behind
KILL_TIMEOUT_S = 60.0
POLL_S = 0.05
MAX_SEARCHES = 5
FIRST_LIMIT_MARK = 1 << 32


@dataclass(frozen=True)
class Loan:
    """What an agent learns from its lender. Its descendants inherit this as a mark."""

    id: str
    lender_pid: int
    folder: str
    title: str  # such as "the job mnist"

    @property
    def mark(self) -> str:
        """The value of `LOAN_VARIABLE`."""
        return json.dumps(asdict(self))

    @property
    def limit_mark(self) -> int:
        """The value of RLIMIT_LOCKS, which Linux no longer enforces but still passes on.

        Unlike a variable or a session, it also marks a daemon that has given up both.
        """
        return FIRST_LIMIT_MARK + zlib.crc32(self.id.encode())

    def job_object(self) -> windows.JobObject | None:
        """Open what holds the agent's descendants on Windows. Its lender keeps that open."""
        return windows.JobObject(f"coterie-loan-{self.id}") if sys.platform == "win32" else None


def has_lasting_mark() -> bool:
    """Return whether a daemon is recognised here even if it has cleared its variables."""
    if not hasattr(psutil, "RLIMIT_LOCKS"):
        return sys.platform == "win32"
    hard_limit = psutil.Process().rlimit(psutil.RLIMIT_LOCKS)[1]
    return bool(hard_limit == psutil.RLIM_INFINITY or hard_limit >= 2 * FIRST_LIMIT_MARK)


class Family:
    """An agent and its descendants, including those that have lost their parents."""

    def __init__(self, pid: int, loan: Loan) -> None:
        self.pid = pid
        self._loan = loan
        self._job_object = loan.job_object()
        self._known: set[psutil.Process] = set()
        self._orphaned_s: float | None = None
        with suppress(psutil.Error):
            self._known = {psutil.Process(pid)} if pid else set()

    def members(self, ignored: Collection[psutil.Process] = ()) -> list[psutil.Process]:
        """Search all processes for the members that still hold memory."""
        pids = {*psutil.pids()}
        for _ in range(MAX_SEARCHES):  # A member may fork and exit during a search.
            if members := [each for each in self._search(pids) if each not in ignored]:
                return members
            if (newer := {*psutil.pids()}) <= pids:
                break
            pids = newer
        return []

    def _search(self, pids: set[int]) -> list[psutil.Process]:
        known = {*self._known}
        in_job_object = self._job_object.pids() if self._job_object else set()
        for pid in pids:
            with suppress(psutil.Error, OSError):
                process = psutil.Process(pid)
                if pid in in_job_object or self._is_in_session(pid) or self._is_marked(process):
                    known.add(process)
        for process in [*known]:
            with suppress(psutil.Error):
                if process.ppid() not in {each.pid for each in known}:
                    known.update(process.children(recursive=True))
        # A signal handler may search too, so the set is replaced instead of changed.
        self._known = set(filter(holds_memory, known))
        return [*self._known]

    def kill(self) -> None:
        """Kill all members, and this process last if it is one of them."""
        for process in sorted(self.members(), key=lambda each: each.pid == os.getpid()):
            with suppress(psutil.Error):
                process.kill()

    def clean_up(self) -> bool:
        """End what remains after the agent's exit, and return whether nothing remains."""
        members = self.members()
        if self._orphaned_s is None:
            self._orphaned_s = time.monotonic()
            for process in members:  # The resource tracker ignores this, and frees shared memory.
                with suppress(psutil.Error):
                    process.terminate()
        elif members and time.monotonic() > self._orphaned_s + CLEAN_UP_S:
            self.kill()
        return not members

    def _is_in_session(self, pid: int) -> bool:
        return bool(self.pid) and hasattr(os, "getsid") and os.getsid(pid) == self.pid

    def _is_marked(self, process: psutil.Process) -> bool:
        if hasattr(psutil, "RLIMIT_LOCKS"):
            with suppress(psutil.AccessDenied):
                if process.rlimit(psutil.RLIMIT_LOCKS)[0] == self._loan.limit_mark:
                    return True
        return process.environ().get(LOAN_VARIABLE) == self._loan.mark


def holds_memory(process: psutil.Process) -> bool:
    """Check for a process that runs, or a zombie whose last threads are still ending."""
    try:
        if not process.is_running():
            return False
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except psutil.Error:
        return False


def current_loan() -> Loan:
    """Return the loan of a process that a lender has started."""
    return Loan(**json.loads(os.environ[LOAN_VARIABLE]))


def follow_lender() -> None:
    """If a lender has started this agent, enter its folder, and end with the lender."""
    if LOAN_VARIABLE not in os.environ:
        return
    loan = current_loan()
    follow_umask()
    if hasattr(psutil, "RLIMIT_LOCKS"):
        with suppress(psutil.Error, OSError, ValueError):  # The hard limit may be lower.
            own = psutil.Process()
            own.rlimit(psutil.RLIMIT_LOCKS, (loan.limit_mark, own.rlimit(psutil.RLIMIT_LOCKS)[1]))
    if job_object := loan.job_object():
        job_object.enter()
    if hasattr(os, "setsid"):
        with suppress(OSError):  # It already leads a session.
            os.setsid()
    with suppress(OSError):  # Without the record, the lender still obeys a pause.
        path = lending_folder() / f"{loan.id}-{os.getpid()}.agent"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
        lock(descriptor, waits=True)  # Unlike a process ID, a lock is never reused.
        os.write(descriptor, json.dumps([os.getpid(), asdict(loan)]).encode())
    if describe_pause():  # `coterie pause` may have looked for records a moment ago.
        raise SystemExit(EXIT_TERMINATED)
    ProcessWatchdog(loan.lender_pid, grace_s=0.0, end=Family(os.getpid(), loan).kill).start()
    try:
        os.chdir(loan.folder)
    except OSError as error:
        raise JoinError(f"Cannot start an agent in {loan.folder}: {error.strerror}.") from None


def follow_umask() -> None:
    """Create files with the permissions that a direct run would give them."""
    if UMASK_VARIABLE in os.environ:
        os.umask(int(os.environ[UMASK_VARIABLE]))


def forget(loan: Loan) -> None:
    """Delete the records of an agent that has ended."""
    with suppress(OSError):
        for path in lending_folder().glob(f"{loan.id}-*.agent"):
            path.unlink()


def stop_lent_agents() -> list[tuple[str, bool]]:
    """End all lent agents, and return for each what it worked for and whether it was killed."""
    agents = _recorded_agents()
    families = {loan: Family(processes[0].pid, loan) for loan, processes in agents.items()}
    for loan, family in families.items():
        family.members()  # Some descendants can be found only while their parents live.
        for process in agents[loan]:
            send_signal(process.pid, signal.SIGTERM)
    deadline_s = time.monotonic() + OWNER_DEADLINE_S
    was_killed = dict.fromkeys(families, False)
    while families:
        time.sleep(POLL_S)
        for loan, family in [*families.items()]:
            if not any(map(holds_memory, agents[loan])):
                if family.clean_up():
                    del families[loan]
            elif time.monotonic() > deadline_s:
                was_killed[loan] = True
                family.kill()
        if families and time.monotonic() > deadline_s + KILL_TIMEOUT_S:
            pids = ", ".join(str(p.pid) for each in families.values() for p in each.members())
            raise JoinError(
                f"This machine is paused, but the system cannot end these processes: {pids}. Check "
                "the GPU's driver and the network file systems, or restart the machine."
            )
    return [(loan.title, is_killed) for loan, is_killed in was_killed.items()]


def _recorded_agents() -> dict[Loan, list[psutil.Process]]:
    """Return the agents of each loan, which has several if a run has got several GPUs."""
    agents: dict[Loan, list[psutil.Process]] = {}
    for path in lending_folder().glob("*.agent"):
        with suppress(OSError, ValueError, psutil.Error):
            with path.open("rb") as file:
                if not lock(file.fileno(), is_shared=True):
                    pid, fields = json.load(file)
                    process = psutil.Process(pid)
                    agents.setdefault(Loan(**fields), []).append(process)
                    continue
            path.unlink()
    return agents
