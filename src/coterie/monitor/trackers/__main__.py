"""The process of one tracker, which follows a run until its stdin gets a byte or is closed."""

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
from coterie.machine.console.standard_streams import take_input
from coterie.machine.limits.resources import system_memory_bytes
from coterie.monitor.trackers.backends import (
    MLflow,
    TensorBoard,
    TrackedRun,
    Tracker,
    Trackio,
    WandB,
)
from coterie.monitor.trackers.forwarder import Forwarder, weight_files
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import follow
from coterie.runs.tracker_processes import ERROR_PREFIX

TRACKERS: Mapping[str, Callable[[TrackedRun], Tracker]] = {
    "tensorboard": TensorBoard,
    "mlflow": MLflow,
    "trackio": Trackio,
    "wandb": WandB,
}
SEND_EVERY_S = 2.0
SILENCE_S = 60.0  # After the run has ended, a tracker may be unresponsive for this long.
MIN_WORK_CPU_S = 1.0  # A tracker that uses this much CPU time is slow, not unresponsive.
MIN_UPLOAD_BYTES_PER_S = 500_000


class Watchdog:
    """Waits for the end of the run, and then exits the process if the tracker stops responding."""

    def __init__(self, silence_s: float) -> None:
        self.has_run_ended = threading.Event()
        self._silence_s = silence_s
        self.extend()
        threading.Thread(target=self._watch, args=(take_input(),), daemon=True).start()

    def extend(self, more_s: float = 0.0) -> None:
        """Restart the timeout, and allow `more_s` additional seconds."""
        self._deadline_s = time.monotonic() + self._silence_s + more_s

    def _watch(self, descriptor: int) -> None:
        os.read(descriptor, 1)
        self.extend()
        self.has_run_ended.set()
        while (left_s := self._deadline_s - time.monotonic()) > 0:
            before_cpu_s = time.process_time()
            time.sleep(min(left_s, self._silence_s))
            if time.process_time() - before_cpu_s > MIN_WORK_CPU_S:
                self._deadline_s = max(self._deadline_s, time.monotonic() + self._silence_s)
        print(f"{ERROR_PREFIX}no response for {self._silence_s:g} s", flush=True)
        os._exit(EXIT_FAILED)


def machine_figures() -> dict[str, float]:
    """Return this machine's CPU and memory use."""
    total_bytes, available_bytes = system_memory_bytes()
    return {
        "system/cpu_percent": psutil.cpu_percent(),
        "system/memory_percent": round(100 * (1 - available_bytes / total_bytes), 1),
    }


def main(name: str, folder: Path) -> None:
    """Send a run to a tracker."""
    # Schedulers signal every process of a job, but the end of the run must still be sent.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    forwarder = Forwarder(folder, name, TRACKERS[name])
    watchdog = Watchdog(SILENCE_S)

    def send_and_wait(_: float) -> None:
        if not watchdog.has_run_ended.is_set():
            forwarder.flush(machine_figures)
            watchdog.has_run_ended.wait(SEND_EVERY_S)

    try:
        require_package(name, "track")  # A script on another machine may have chosen the tracker.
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
