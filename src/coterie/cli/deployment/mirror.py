"""The hidden command that brings a run's weights from its volume to the replicas of a server."""

from __future__ import annotations

import json
import signal
import sys
import threading
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.output import EVENTS_FILE, command_output
from coterie.errors import Unavailable
from coterie.machine.network.addresses import parse_join_address

CHECK_S = 2.0


def mirror(
    run: Annotated[Path, typer.Argument()],
    token_file: Annotated[Path, typer.Option()],
    port: Annotated[int, typer.Option()],
    host: Annotated[str, typer.Option()] = "127.0.0.1",
    step: Annotated[str, typer.Option()] = "best",
    sources: Annotated[list[str] | None, typer.Option("--from")] = None,
) -> None:
    """Serve a run's weights to replicas. With `--from`, keep copying them from another pod."""
    with command_output(as_json=False):
        from coterie.cluster.transport.mirror import make_server

        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        token = token_file.read_text().strip()
        offer = partial(version_of, run, step), partial(files_of, run, step)
        server = make_server((host, port), token, *offer)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        version = last_text = ""
        while True:
            version, text = update(run, sources or (), token, version)
            if text != last_text:
                print(last_text := text, flush=True)
            time.sleep(CHECK_S)


def update(run: Path, sources: Sequence[str], token: str, version: str) -> tuple[str, str]:
    """Update a copy, and return its version and a line for the log.

    The other sources only replace the first one while there is no copy, as theirs may be older.
    """
    from coterie.cluster.transport.mirror import update_copy

    problems = []
    for source in sources[:1] if run.exists() else sources:
        try:
            version = update_copy(run, parse_join_address(source), token, version)
            return version, f"Copied the weights of step {version.partition('-')[0]} from {source}."
        except Unavailable as error:
            problems.append(f"Waiting for {source}: {error}")
    return version, "\n".join(problems)


def version_of(run: Path, step: str) -> str:
    """Return the version of a run's weights. It also changes if another run replaces this one."""
    from coterie.runs.checkpoints.stored_weights import newest_version

    return f"{newest_version(run, step)}-{(run / 'job.yaml').stat().st_mtime_ns}"


def files_of(run: Path, step: str) -> dict[str, Path | bytes]:
    """Return the files that a server reads. Of the event log, it needs only the signature."""
    from coterie.runs.checkpoints.stored_weights import find_weights, model_files
    from coterie.runs.signature import SIGNATURE_EVENT, read_signature

    run = run.resolve()  # A copy may be replaced meanwhile.
    paths = model_files(run, find_weights(run, step))
    signature = read_signature(run)
    event = signature and {"kind": SIGNATURE_EVENT, **signature.model_dump(mode="json")}
    log = f"{json.dumps(event)}\n".encode() if event else b""
    return {**{path.relative_to(run).as_posix(): path for path in paths}, EVENTS_FILE: log}
