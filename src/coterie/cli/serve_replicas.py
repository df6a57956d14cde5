"""The command serve with several replicas, and with machines that join."""

from __future__ import annotations

import logging
import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.errors import JobError
from coterie.machine.local_address import LOOPBACK_HOSTS

if TYPE_CHECKING:
    from coterie.cli.serve_options import ServeOptions, ServeSession
    from coterie.serving.replicas.joined_replicas import Invitation
    from coterie.serving.replicas.pool import ReplicaPool
    from coterie.serving.source import Source
    from coterie.transport.control.keys import JoinKey

REPLICA_OPTIONS = ("name", "step", "model", "device", "max_batch", "max_body_mb", "max_wait_s")


def serve_with_replicas(session: ServeSession, source: Source) -> None:
    """Answer requests with several processes, until this one is told to end."""
    from coterie.serving.serve import ReplicaService

    options = session.options
    if options.listen and options.use:
        raise JobError(
            f"expected no --use beside --listen, found {options.use[0]}; set it under task.use in "
            "the job.yaml of the run"
        )
    command = [sys.executable, "-m", "coterie.cli", "replica", session.source]
    command += _arguments(options, session.runs)
    invitation = invite(session, source)
    service = ReplicaService(command, options.replicas, session.report, session.tell, invitation)
    run_front(session, options.name or source.name, service.open)


def run_front(
    session: ServeSession,
    name: str,
    open_pool: Callable[[], AbstractAsyncContextManager[ReplicaPool]],
) -> None:
    """Pass requests to a pool that opens when the server begins; raises why it cannot."""
    from coterie.serving.http.body import BodyReader
    from coterie.serving.http.server import Server
    from coterie.serving.replicas.front import FrontApp

    limits = session.options.limits
    bodies = BodyReader(limits.max_body_bytes, limits.max_held_bytes)
    front = FrontApp(name, open_pool, bodies, session.access)
    # Why it has not begun is told once, by whoever catches it.
    logging.getLogger("uvicorn.error").addFilter(lambda _: front.pool is not None)
    try:
        with session.log.reporting(front.figures, front.replica_figures):
            Server(front, session.endpoint).run()
    except SystemExit:
        if front.failure is None:
            raise
        raise front.failure from None


def _arguments(options: ServeOptions, runs: Path) -> Iterator[str]:
    """The options of a replica."""
    for name in REPLICA_OPTIONS:
        if (value := getattr(options, name)) != "":
            yield f"--{name.replace('_', '-')}={value}"
    yield from (f"--use={each}" for each in options.use or ())
    yield f"--runs={runs}"


def invite(session: ServeSession, source: Source) -> Invitation | None:
    """Lets other machines join, and says how; None without --listen."""
    from coterie.serving.replicas.joined_replicas import Invitation

    options = session.options
    if not options.listen:
        return None
    if options.model:
        raise JobError(
            f"expected no --model beside --listen, found {options.model}; other machines build "
            "what task.model names in the job.yaml of a run"
        )

    def show(endpoint: str, key: JoinKey) -> None:
        is_loopback = endpoint.rpartition(":")[0] in LOOPBACK_HOSTS
        who = "Only processes of this machine" if is_loopback else "Other machines"
        code_option = " --accept-code" if options.ship else ""
        lines = [
            f"{who} can help to answer at any time with:",
            f"  coterie join {endpoint} --key {shlex.quote(key.text())}{code_option}",
            "Keep the key secret: it is all that they need to join.",
        ]
        session.write_output(None, lines)

    limits, has_stages = asdict(options.limits), options.num_stages != 1
    return Invitation(options.listen, source, options.step, limits, options.ship, show, has_stages)
