"""Writes a server's event log, so that `coterie top` can show the server like a run."""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coterie.errors import CoterieError
from coterie.machine.processes.signals import send_signal
from coterie.runs.folder.find_run import reserve_folder
from coterie.runs.folder.requests import drop_requests, take_request
from coterie.runs.folder.run_lock import exclusive_use, find_user
from coterie.runs.log import events
from coterie.runs.recorder import RunRecorder
from coterie.serving.demand import SAMPLE_S, Capacity, Load, ReplicaDemand
from coterie.serving.figures import FiguresReport, ServingFigures

_LOGGER = logging.getLogger("coterie.serving")

REPORT_S = 2.0
FOLDER_PREFIX = "serve-"

Replicas = Callable[[], Mapping[str, Mapping[str, Any]]]  # returns the statistics of each replica


@dataclass
class ServingLog:
    """A thread-safe event log. A full disk does not stop the server."""

    _log: RunRecorder | None  # None if the log cannot be written
    folder: Path | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @classmethod
    @contextmanager
    def open(cls, runs: Path, model: str, given: Path | None = None) -> Iterator[ServingLog]:
        """Open a model's server log, reusing the previous folder unless it is in use.

        Raises:
            CoterieError: If a folder is `given`, and it is in use or cannot be written.
        """
        with ExitStack() as stack:
            opened = cls(None)
            try:
                folder = given or _free_folder(runs, FOLDER_PREFIX + model)
                folder.mkdir(parents=True, exist_ok=True)
                stack.enter_context(exclusive_use(folder))
                drop_requests(folder)
                opened = cls(stack.enter_context(RunRecorder(folder)), folder)
                stack.enter_context(_repeating(lambda _: _end_if_asked(folder)))
            except (OSError, CoterieError) as error:
                if given:
                    raise CoterieError(f"The server cannot log to {given}: {error}") from None
                _LOGGER.warning("The server runs without an event log: %s", error)
            yield opened
            if opened._log is not None:
                with opened._lock, suppress(CoterieError):
                    opened._log.finish("the server has ended")

    def write(self, event: events.Record) -> None:
        """Append an event."""
        with self._lock:
            try:
                if self._log is not None:
                    self._log.log(event)
            except CoterieError as error:
                _LOGGER.warning("%s", error)

    def reporting(
        self, figures: ServingFigures, replicas: Replicas = dict
    ) -> AbstractContextManager[None]:
        """Log the server's statistics periodically until the context exits."""
        return reporting(lambda fields: self.write(events.Serving(**fields)), figures, replicas)

    def reporting_demand(
        self, figures: ServingFigures, capacity: Callable[[], Capacity | None]
    ) -> AbstractContextManager[None]:
        """Log each change of the wanted replicas. `capacity` returns None until the start."""
        demand = ReplicaDemand()
        num_logged = None

        def sample(seconds: float) -> None:
            nonlocal num_logged
            if (now := capacity()) and demand.update(now, Load.of(figures)) != num_logged:
                num_logged = demand.num_wanted
                self.write(events.Demand(replicas=num_logged))

        return _repeating(sample, SAMPLE_S)


def reporting(
    write: Callable[[dict[str, Any]], object], figures: ServingFigures, replicas: Replicas = dict
) -> AbstractContextManager[None]:
    """Call `write` every two seconds while requests arrive, until the context exits."""
    report = ServingReport(FiguresReport(figures), replicas)

    def pass_on(seconds: float) -> None:
        if fields := report.fields(seconds):
            write(fields)

    return _repeating(pass_on)


def _end_if_asked(folder: Path) -> None:
    if take_request(folder, "stop"):  # sent by `coterie stop` or the dashboard
        send_signal(os.getpid(), signal.SIGTERM)


@contextmanager
def _repeating(act: Callable[[float], None], interval_s: float | None = None) -> Iterator[None]:
    """Call a function periodically in a thread, with the seconds since its previous call."""
    is_ended = threading.Event()

    def run() -> None:
        before_s = time.monotonic()
        while not is_ended.wait(interval_s or REPORT_S):
            now_s = time.monotonic()
            act(now_s - before_s)
            before_s = now_s

    thread = threading.Thread(target=run, name="figures", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_ended.set()
        thread.join()


def merge_reports(reports: Mapping[str, Sequence[Mapping[str, Any]]]) -> dict[str, Any]:
    """Merge the reports of replicas into one event, with the slowest one's latencies."""
    every = [fields for each in reports.values() for fields in each]
    newest = {name: each[-1] for name, each in reports.items()}
    counts = ("answered", "refused", "overloaded", "batches", "rows")
    merged = {key: sum(each[key] for each in every) for key in counts}
    merged |= {key: sum(each[key] for each in newest.values()) for key in ("per_s", "waiting")}
    merged |= {key: max(each[key] or 0 for each in every) or None for key in ("median_s", "p99_s")}
    replicas = {
        name: {"per_s": each["per_s"], "open": each["waiting"], "answer_s": each["median_s"]}
        for name, each in newest.items()
    }
    batch = merged["rows"] / merged["batches"] if merged["batches"] else None
    merged["version"] = every[-1].get("version")
    return {**merged, "batch": batch, "replicas": replicas}


def is_serving_log(folder: Path) -> bool:
    """Tell a server's log folder from a run whose name has the same prefix."""
    of_a_run = ("job.yaml", "checkpoints", "*.safetensors")
    return folder.name.startswith(FOLDER_PREFIX) and not any(any(folder.glob(p)) for p in of_a_run)


def _free_folder(runs: Path, name: str) -> Path:
    folder = runs / name
    return (
        folder
        if folder.is_dir() and is_serving_log(folder) and not find_user(folder)
        else reserve_folder(runs, name)
    )


@dataclass
class ServingReport:
    """Builds event fields for the time since the last event, in total and per replica."""

    figures: FiguresReport
    replicas: Replicas
    _answered: dict[str, int] = field(default_factory=dict)  # total responses of each replica
    # One idle event follows a busy one, or screens would keep showing the last rate.
    _was_busy: bool = False

    def fields(self, seconds: float) -> dict[str, Any] | None:
        """Return the fields for the last `seconds`, or None if no request arrived."""
        found = self.figures.fields(seconds, even_if_idle=self._was_busy)
        self._was_busy = found is not None and found["answered"] + found["refused"] > 0
        if found is None or not (replicas := self.replicas()):
            return found
        rates = {
            name: (each["answered"] - self._answered.get(name, 0)) / seconds
            for name, each in replicas.items()
        }
        self._answered = {name: each["answered"] for name, each in replicas.items()}
        per_replica = {
            name: {
                "per_s": max(0.0, rates[name]),
                "open": each["open"],
                "answer_s": each["answer_s"],
            }
            for name, each in replicas.items()
        }
        return {
            **found,
            "waiting": sum(each["open"] for each in replicas.values()),
            "replicas": per_replica,
        }
