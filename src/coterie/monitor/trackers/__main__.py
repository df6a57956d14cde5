"""The process of one tracker. It follows a run until its input has a byte, or is closed."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import psutil

from coterie.config.installed import require_package
from coterie.errors import EXIT_FAILED, quoted
from coterie.monitor.trackers.base import TrackedRun, Tracker
from coterie.monitor.trackers.forwarder import Forwarder, weight_files
from coterie.monitor.trackers.mlflow import MLflow
from coterie.monitor.trackers.tensorboard import TensorBoard
from coterie.monitor.trackers.trackio import Trackio
from coterie.monitor.trackers.wandb import WandB
from coterie.runs.event_log import follow
from coterie.runs.find_run import EVENTS_FILE
from coterie.runs.tracker_processes import ERROR_PREFIX

TRACKERS: Mapping[str, Callable[[TrackedRun], Tracker]] = {
    "tensorboard": TensorBoard,
    "mlflow": MLflow,
    "trackio": Trackio,
    "wandb": WandB,
}
SEND_EVERY_S = 2.0
SILENCE_S = 60.0  # after the end of the run, for which a tracker may take nothing
MIN_WORK_CPU_S = 1.0  # in that time: it is not silent, but slow, as on a busy machine
MIN_UPLOAD_BYTES_PER_S = 500_000


class Watchdog:
    """Hears that the run has ended, and then ends this process if the tracker is silent."""

    def __init__(self, silence_s: float) -> None:
        self.has_run_ended = threading.Event()
        self._silence_s = silence_s
        self.extend()
        threading.Thread(target=self._watch, daemon=True).start()

    def extend(self, more_s: float = 0.0) -> None:
        """Count silence from now on, and allow for more of it."""
        self._deadline_s = time.monotonic() + self._silence_s + more_s

    def _watch(self) -> None:
        os.read(sys.stdin.fileno(), 1)
        self.extend()
        self.has_run_ended.set()
        while (left_s := self._deadline_s - time.monotonic()) > 0:
            before_cpu_s = time.process_time()
            time.sleep(min(left_s, self._silence_s))
            if time.process_time() - before_cpu_s > MIN_WORK_CPU_S:
                self._deadline_s = max(self._deadline_s, time.monotonic() + self._silence_s)
        print(f"{ERROR_PREFIX}no answer for {self._silence_s:g} s", flush=True)
        os._exit(EXIT_FAILED)


def machine_figures() -> dict[str, float]:
    """How busy and how full this machine is."""
    return {
        "system/cpu_percent": psutil.cpu_percent(),
        "system/memory_percent": psutil.virtual_memory().percent,
    }


def main(name: str, folder: Path) -> None:
    """Send a run to a tracker."""
    # Schedulers signal every process of a job, and the end of the run has yet to be sent.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    forwarder, watchdog = Forwarder(folder, name, TRACKERS[name]), Watchdog(SILENCE_S)

    def send_and_wait(_: float) -> None:
        if not watchdog.has_run_ended.is_set():
            forwarder.flush(machine_figures)
            watchdog.has_run_ended.wait(SEND_EVERY_S)

    try:
        require_package(name, "track")  # a script on another machine may have named it
        for event in follow(folder / EVENTS_FILE, watchdog.has_run_ended.is_set, send_and_wait):
            forwarder.add(event)
            watchdog.extend()
        num_bytes = sum(path.stat().st_size for path in weight_files(folder).values())
        watchdog.extend(num_bytes / MIN_UPLOAD_BYTES_PER_S)
        forwarder.finish()
    except Exception as error:
        print(f"{ERROR_PREFIX}{quoted(error)}", flush=True)
        raise


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]).resolve())
