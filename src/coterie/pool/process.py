"""The pool's process, which connects its loop to the network, the clock and signals."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

from filelock import FileLock, Timeout

from coterie.cluster.transport.pairing.assignments import Assignment
from coterie.cluster.workspaces.consent import record_pool_variables
from coterie.errors import CoterieError, JobError
from coterie.machine.compute.gpu_use import YIELD_ABOVE
from coterie.machine.host import upgrade
from coterie.pool import job_process
from coterie.pool.hosts.tunnels import Tunnels
from coterie.pool.loop import PoolLoop
from coterie.pool.port import Machine, PoolPort
from coterie.pool.queue import Queue
from coterie.pool.running_jobs import RunningJobs
from coterie.pool.versions import record_version
from coterie.runs.folder.liveness import mark_alive

TICK_S = 0.25
MAX_TICK_S = 2.0  # After a longer one, the pool was asleep or busy, and its machines not silent.
MAINTAIN_S = 3.0
HOLD_S = 1.0  # for which the response to an idle machine waits for work


def run_pool(
    queue: Queue,
    listen: str,
    tell: Callable[[str], object],
    on_ready: Callable[[str], object],
    is_stopped: threading.Event,
    yield_above: float = YIELD_ABOVE,
) -> None:
    """Run the pool until the event is set. `on_ready` receives its address."""
    loop: PoolLoop | None = None
    num_codes = 0

    def assign(machine: Machine) -> list[Assignment] | None:
        return loop.assign(machine) if loop else None

    def await_assignment(pairing_id: str) -> bool:
        return loop.await_assignment(pairing_id, HOLD_S) if loop else False

    def show_code(command: str) -> None:
        nonlocal num_codes
        with suppress(CoterieError):
            queue.set_fact("join", command)
        if command and (num_codes := num_codes + 1) == 1:
            tell(f"To add a machine, use `coterie pool add`, or run this there:\n  {command}")
            tell("A code works once, within 10 minutes. `coterie queue` shows the current one.")

    with (
        as_only_pool(queue),
        closing(
            PoolPort(listen, queue.folder, assign, tell, show_code, yield_above, await_assignment)
        ) as port,
        job_process.fork_server() as fork_server,
    ):
        queue.set_fact("endpoint", port.endpoint)
        loop = PoolLoop(queue, RunningJobs(queue, port.endpoint, fork_server), tell)
        for entry in queue.active():
            if job_process.engine_of(queue, entry):  # An earlier pool has started it on Ray.
                job_process.stop(queue, entry)
        on_ready(port.endpoint)
        repeat(
            loop,
            partial(_maintain, loop, port, Tunnels(port.hosts, port.endpoint)),
            tell,
            is_stopped,
        )


def _maintain(loop: PoolLoop, port: PoolPort, tunnels: Tunnels) -> None:
    port.keep_own_machine()
    loop.forget_revoked(port.paired_ids)
    tunnels.keep(time.monotonic())


def repeat(
    loop: PoolLoop,
    maintain: Callable[[], object],
    tell: Callable[[str], object],
    is_stopped: threading.Event,
) -> None:
    """Advance the loop until it is stopped or upgraded, and call `maintain` every few seconds."""
    now_s = maintain_s = 0.0
    problem = ""
    is_replaced = False
    while not is_stopped.is_set():
        began_s = time.monotonic()
        try:
            if now_s >= maintain_s:
                maintain_s = now_s + MAINTAIN_S
                # An installer may still have been writing when the change was first seen.
                was_replaced, is_replaced = is_replaced, upgrade.is_replaced()
                if was_replaced and is_replaced and upgrade.can_restart():
                    return
                mark_alive()
                maintain()
            loop.tick(now_s)
            problem = ""
        except (CoterieError, OSError) as error:  # A full disk may pass, and the jobs continue.
            if str(error) != problem:
                tell(f"warning: {(problem := str(error))}")
        is_stopped.wait(max(TICK_S, time.monotonic() - began_s))
        now_s += min(time.monotonic() - began_s, MAX_TICK_S)


@contextmanager
def as_only_pool(queue: Queue) -> Iterator[None]:
    """Hold the queue's lock until the block ends, or raise JobError if another pool has it."""
    queue.fact("version")  # This creates the folder, or says why it cannot.
    lock = FileLock(queue.lock_path, timeout=1.0)  # Commands hold it to look for a pool.
    try:
        lock.acquire()
    except Timeout:
        raise JobError("A pool is already running here. Show it with: coterie queue") from None
    try:
        queue.set_fact("join", "")
        queue.set_fact("engine", "local")
        record_version(queue)
        record_pool_variables()
        yield
        if upgrade.is_replaced():  # Commands then wait for the next pool.
            queue.set_fact("restarted_s", time.time())
    finally:
        lock.release()
