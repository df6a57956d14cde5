"""Runs a queued server or batch job within the job's process.

The pool calls the functions that the commands call. It replaces only the settings that choose the
machines, because these jobs compute on the devices that the pool sends to `listen`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from coterie.config.engine import Engine
from coterie.errors import EXIT_REFUSED, CoterieError
from coterie.launch.display.output import write_lines
from coterie.launch.inference.batch_settings import (
    SCORES_FILE,
    BatchSettings,
    EvaluateSettings,
    PredictSettings,
)
from coterie.launch.inference.run_predict import run_predict
from coterie.launch.inference.serve import serve
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.settings_json import load_settings
from coterie.machine.processes.child_process import EXIT_INTERRUPTED
from coterie.monitor.error_lines import print_error
from coterie.pool.queue import Entry, Submission
from coterie.runs.folder.find_run import EVENTS_FILE


def infer(entry: Entry, listen: str, keys: Path, engine: Engine | None = None) -> tuple[int, str]:
    """Run the job until it ends or is stopped. Return its exit code and a line about its result."""
    submission = entry.submission
    try:
        if submission.is_server:
            _serve(submission, listen, keys)
            return EXIT_INTERRUPTED, ""  # A server never finishes, so it returns to the queue.
        if submission.words[0] == "predict":
            return 0, _predict(submission, listen, keys, engine)
        return 0, _evaluate(submission, listen, keys, engine)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED, ""
    except CoterieError as error:
        return EXIT_REFUSED, print_error(str(error))


def _serve(submission: Submission, listen: str, keys: Path) -> None:
    sources, settings = load_settings(submission.inference, ServeSettings)
    settings = replace(
        settings, replicas=0, listen=listen, keys=keys, log_to=Path(submission.run_folder)
    )
    if settings.agents is not None:
        # The job has asked the pool for that many devices. Unlike None, 0 still splits the model.
        settings = replace(settings, agents=0)
    if submission.root:
        settings = replace(settings, ship=True, code_root=Path(submission.root))
    serve(sources, settings, write_lines)


def _predict(submission: Submission, listen: str, keys: Path, engine: Engine | None) -> str:
    (model, *files), settings = load_settings(submission.inference, PredictSettings)
    settings = _on_pool_devices(settings, submission, listen, keys, engine)
    if (submission.run_path / EVENTS_FILE).exists():  # An earlier start may have finished rows.
        settings = replace(settings, resume=True)
    result: list[str] = []

    def report(values: object, lines: Sequence[str]) -> None:
        write_lines(None, lines)
        result.extend(lines)

    run_predict(model, [Path(each) for each in files], settings, _runs(submission), report)
    return result[-1]


def _evaluate(submission: Submission, listen: str, keys: Path, engine: Engine | None) -> str:
    from coterie.launch.evaluation.score_files import score_files

    (model, *files), settings = load_settings(submission.inference, EvaluateSettings)
    settings = _on_pool_devices(settings, submission, listen, keys, engine)
    write_lines(*score_files(model, [Path(each) for each in files], settings, _runs(submission)))
    return f"Its scores are in {Path(submission.run_folder, SCORES_FILE)}."


def _on_pool_devices[Settings: BatchSettings](
    settings: Settings, submission: Submission, listen: str, keys: Path, engine: Engine | None
) -> Settings:
    log_to = Path(submission.run_folder)
    settings = replace(settings, agents=0, listen=listen, keys=keys, log_to=log_to)
    if submission.root:
        settings = replace(settings, code_root=Path(submission.root))
    if engine:
        devices = list(engine.devices) if engine.devices else None
        settings = replace(settings, engine="ray", ray_address=engine.address, ray_devices=devices)
    return settings


def _runs(submission: Submission) -> Path:
    """Return the folder that `--runs` has named, in which the job's own folder was reserved."""
    return Path(submission.run_folder).parent
