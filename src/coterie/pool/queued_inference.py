"""Runs a queued server within the job's process. Its replicas are the devices of the pool."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from coterie.errors import EXIT_REFUSED, CoterieError
from coterie.launch.display.output import write_lines
from coterie.launch.inference.serve import serve
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.settings_json import load_settings
from coterie.machine.processes.child_process import EXIT_INTERRUPTED
from coterie.monitor.error_lines import print_error
from coterie.pool.queue import Entry, Submission


def infer(entry: Entry, listen: str, keys: Path) -> tuple[int, str]:
    """Run the job until it ends or is stopped, and return its exit code and any error."""
    try:
        _serve(entry.submission, listen, keys)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED, ""
    except CoterieError as error:
        return EXIT_REFUSED, print_error(str(error))
    return EXIT_INTERRUPTED, ""  # A server never finishes, so it returns to the queue.


def _serve(submission: Submission, listen: str, keys: Path) -> None:
    sources, settings = load_settings(submission.inference, ServeSettings)
    settings = replace(
        settings, replicas=0, listen=listen, keys=keys, log_to=Path(submission.run_folder)
    )
    if submission.root:
        settings = replace(settings, ship=True, code_root=Path(submission.root))
    serve(sources, settings, write_lines)
