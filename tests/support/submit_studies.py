"""Types the commands for many projects on the pool's host, in one process to save the imports.

python -P submit_studies.py STUDIES.json SCREENS.json
"""

import json
import os
import sys
import time
from pathlib import Path

import psutil
from typer.testing import CliRunner

from coterie.cli import app
from coterie.pool.queue import Queue

SILENCE_S = 240
started = []  # the arguments of the jobs that have been continued once


def coterie(*words):
    return CliRunner().invoke(app, words, catch_exceptions=False)


def until(condition):
    """Wait for as long as jobs keep ending."""
    queue = Queue()
    deadlines_s = {}
    while not condition():
        deadline_s = deadlines_s.setdefault(len(queue.active()), time.monotonic() + SILENCE_S)
        assert time.monotonic() < deadline_s, coterie("queue").output
        for process in find_stopped(started):  # A job that starts anew stops itself again.
            process.resume()
        time.sleep(0.3)


def find_stopped(commands):
    top = Path(sys.argv[1]).parent
    for process in psutil.process_iter(["status"]):
        if process.info["status"] == psutil.STATUS_STOPPED:
            seen = process.as_dict(["cmdline", "cwd"])
            if seen["cmdline"][1:] in commands and Path(seen["cwd"]).is_relative_to(top):
                yield process


def submit(study):
    """Return the errors of the jobs that were refused."""
    os.chdir(study["project"])
    errors = {}
    for job in study["jobs"]:
        options = ("--name", job["name"], "--on", job["machine"], "--input", ".")
        result = coterie("submit", *options, *job["words"])
        if result.exit_code:
            errors[job["name"]] = result.output
    return errors


def start_together(jobs):
    """Continue the jobs when each has its workspace and has stopped itself."""
    commands = [job["words"][1:] for job in jobs]
    names = {job["name"] for job in jobs}
    stopped = set()

    def have_all_stopped():
        stopped.update(find_stopped(commands))
        return len(stopped) >= sum(each.name in names for each in Queue().active())

    until(have_all_stopped)
    for process in stopped:
        process.resume()
    started.extend(commands)


def main(studies_file, screens_file):
    studies = json.loads(studies_file.read_text())
    errors = {}
    for study in sorted(studies, key=lambda study: len(study["jobs"])):
        errors |= submit(study)
        # Two pairs that are queued together could each hold a machine that the other needs.
        if len(study["jobs"]) > 1:
            start_together(study["jobs"])
    until(lambda: not Queue().active())
    screens = {}
    for study in studies:
        os.chdir(study["project"])
        for name in (job["name"] for job in study["jobs"]):
            waited = coterie("wait", name)
            screens[name] = {
                "text": errors.get(name, waited.output),
                "is_done": not waited.exit_code,
            }
    screens_file.write_text(json.dumps(screens))
    # Paths in the jobs' files must outlast their workspaces.
    assert coterie("queue", "clean").exit_code == 0


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
