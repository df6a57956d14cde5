"""Stops and resumes the runs and servers that were started without the pool."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

from coterie.errors import JobError
from coterie.launch.display.output import WriteOutput
from coterie.machine.console.shell_commands import shell_words
from coterie.machine.processes.process_replacement import run_instead
from coterie.machine.processes.python_command import module_command
from coterie.runs.folder.find_run import SERVER_FILE
from coterie.runs.folder.requests import send_request
from coterie.runs.folder.run_lock import check_unused, find_user
from coterie.runs.folder.stopping import await_stop


def stop_run(folder: Path) -> str:
    """Ask a run or a server to stop, wait until it has, and return a line for the user."""
    user = find_user(folder)
    if user is None:
        return f"{folder.name} is not running."
    send_request(folder, "stop")
    await_stop(folder, user)
    return f"{folder.name} has stopped."


def running_servers(names: Iterable[str], runs: Path) -> list[str]:
    """Return the running servers of these runs, and those that are numbered after these servers."""
    models = "|".join(re.escape(name.removeprefix("serve-")) for name in names)
    folders = sorted(runs.glob("serve-*"))
    pattern = re.compile(rf"serve-({models})(-\d+)?")
    return [each.name for each in folders if pattern.fullmatch(each.name) and find_user(each)]


def resume_run(
    folder: Path, runs: Path, has_dashboard: bool, as_json: bool, write_output: WriteOutput
) -> int:
    """Continue a run or a server in this terminal, and return its exit code."""
    check_unused(folder)
    if (folder / SERVER_FILE).exists():
        from coterie.launch.inference.serve import resume_server

        resume_server(folder, write_output, has_dashboard)
        return 0
    words = _training_words(folder, runs)
    if has_dashboard:
        words.insert(1, "--dashboard")
    if as_json:
        words.insert(1, "--json")
    return run_instead(module_command("coterie.cli", *words), os.environ)


def _training_words(folder: Path, runs: Path) -> list[str]:
    from coterie.config.job import load_job
    from coterie.runs.folder.run_folder import finished_summary, is_resumable

    if not is_resumable(folder):
        raise JobError(
            f"{folder.name} has no checkpoint. Run its command again, with --resume if it is "
            "`predict`."
        )
    job = load_job(folder / "job.yaml")
    words = [str(folder / "job.yaml"), "--resume-from", str(folder)]
    if finished_summary(folder, job) is not None:
        raise JobError(
            f"{folder.name} has finished. To train it further, run its command with --resume and a "
            "higher limit."
        )
    if job.federation:
        command = shell_words("coterie", "federate", *words)
        raise JobError(
            f"A federation needs its --simulate or --invite again. Add that to: {command}"
        )
    if job.script and folder.resolve().parent != runs.resolve():
        raise JobError("A script needs its working folder. Resume it from there, with its --runs.")
    return ["train", *words]
