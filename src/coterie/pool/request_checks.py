"""Checks the options of `coterie submit` before anything is written."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from coterie.cluster.workspaces.consent import Consent
from coterie.errors import JobError
from coterie.pool.queue import Queue
from coterie.pool.queue_checks import check_pool_version, chosen_devices
from coterie.pool.refusals import check_command
from coterie.pool.submission import Request, describe_offer

MISPLACED_OPTIONS = {"--priority", "--after", "--sweep", "--time-limit"}


@dataclass(frozen=True)
class SubmitSettings:
    """A command line for the queue, with the unchecked options of `submit`."""

    words: list[str]
    runs: Path
    is_command: bool  # whether the words name another program instead of a command of Coterie
    is_model_job: bool  # whether they name `predict`, `evaluate` or `export`
    consent: Consent
    remember: bool
    min_devices: int | None
    max_devices: int | None
    on: Sequence[str]
    name: str
    best: str
    score_file: str
    has_sweep: bool
    is_resumable: bool
    awaits_jobs: bool


def checked_request(settings: SubmitSettings, queue: Queue, offered: list[str]) -> Request:
    """Check a submission's options against the pool, and return them as a request.

    Lines that the command should print are appended to `offered`, also after this call.

    Raises:
        JobError: If the pool cannot accept these options.
    """
    check_pool_version(queue)
    chosen = chosen_devices(queue, settings.on)
    if queue.is_on_ray():
        _check_for_ray(settings, offered)
    _check_effects(settings)
    if not Path(settings.score_file).resolve().is_relative_to(Path.cwd()):
        raise JobError("All trials would share that score file. Write it within this folder.")
    consent = _checked_consent(settings)
    if settings.is_command:
        check_command(settings.words, awaits_jobs=settings.awaits_jobs)
        _check_standard_input()
        offered += _command_warnings(settings)
    option_names = {word.partition("=")[0] for word in settings.words}
    for name in sorted(MISPLACED_OPTIONS & option_names):
        offered.append(f"Your program gets {name}. If it is meant for the pool, put it first.")
    if any(device.get("is_own") for device in chosen):
        chosen = []  # The pool's own machine has everything that the job needs.
    return Request(
        words=settings.words,
        runs=settings.runs,
        min_devices=settings.min_devices,
        max_devices=settings.max_devices,
        score_file=settings.score_file,
        is_command=settings.is_command,
        is_resumable=settings.is_resumable,
        only_on=chosen,
        awaits_jobs=settings.awaits_jobs,
        consent=consent,
        on_frozen=lambda job, frozen: offered.extend(describe_offer(job, frozen)),
    )


def _check_for_ray(settings: SubmitSettings, offered: list[str]) -> None:
    if settings.is_model_job and settings.consent != Consent():
        raise JobError("A pool on Ray sends inputs and variables only for training. Remove them.")
    if settings.is_command:
        from coterie.pool.on_ray import NO_COMMANDS

        raise JobError(NO_COMMANDS)
    if settings.words[0] == "run":
        offered.append(
            "A pool on Ray does not wait for a script's background processes and threads. If it "
            "starts any, let it wait for them before it ends."
        )


def _check_effects(settings: SubmitSettings) -> None:
    """Refuse the options that this kind of job would ignore."""
    command = settings.words[0]
    if settings.is_resumable and not settings.is_command:
        raise JobError(f"The pool finds out whether `{command}` can resume. Remove --resumable.")
    if command == "serve" and (settings.name or settings.best):
        raise JobError("A server has no --best, and takes --name after `serve`. Correct that.")
    if settings.score_file and not settings.has_sweep:
        raise JobError("--score-file ranks the trials of a sweep. Add --sweep, or remove it.")


def _checked_consent(settings: SubmitSettings) -> Consent:
    """Return all that the job may send, and refuse a secret that is also among its arguments."""
    given = settings.consent
    consent = given.with_usual() if settings.remember else given.with_remembered()
    variables = consent.variables()
    for name in consent.secrets:
        if variables[name] in " ".join(settings.words):
            raise JobError(
                f"The queue stores arguments. Let the job read the variable {name} instead."
            )
    return consent


def _check_standard_input() -> None:
    """Refuse a redirected file, unless a loop of the shell is reading it."""
    try:
        is_redirected = os.fstat(0).st_size and not os.lseek(0, 0, os.SEEK_CUR)
    except OSError:  # Standard input is closed, or is a pipe.
        return
    if is_redirected:
        raise JobError(
            "A job has no standard input, so it would not receive that file. Redirect the file "
            "within the job, as in `sh -c 'COMMAND < FILE'`."
        )


def _command_warnings(settings: SubmitSettings) -> list[str]:
    """Return a line for each thing that another program's job ignores."""
    lines = []
    if settings.best and not settings.has_sweep:
        lines.append("warning: A command ignores --best. Add --sweep, or remove it.")
    if (settings.max_devices or 1) > (settings.min_devices or 1):
        lines.append(
            "warning: A command gets only --min-devices devices. To give it more, raise that."
        )
    return lines
