"""Keeps the wrong metrics of skipped epochs from reaching trackers, servers and other programs."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from coterie.machine.dependencies.import_hooks import after_import
from coterie.machine.dependencies.patching import patched
from coterie.scripts.files.file_layer import Calls, Handler, Policy, intercept
from coterie.scripts.files.write_watcher import is_unwatched
from coterie.scripts.ranks.restore.quiet import is_called_by_script

_WRITER_CALLS = ("add_scalar", "add_scalars", "add_histogram", "add_image")
# These trackers send from other threads, so their calls are the last chance to drop a value.
TRACKER_CALLS = {
    "aim": ["Run.track"],
    "clearml": ["Logger.report_scalar"],
    "comet_ml": ["CometExperiment.log_metric", "CometExperiment.log_metrics"],
    "mlflow": ["log_metric", "log_metrics"],
    "tensorboardX": [f"SummaryWriter.{name}" for name in _WRITER_CALLS],
    "torch.utils.tensorboard": [f"SummaryWriter.{name}" for name in _WRITER_CALLS],
    "trackio": ["log"],
    "wandb.sdk.wandb_run": ["Run.log"],
}
UPLOADS = (b"POST ", b"PUT ", b"PATCH ")


def guard_outward_calls(
    is_skipping: Callable[[], bool], refuse: Callable[[str], None]
) -> ExitStack:
    """Drop what a skipping script logs to known trackers, and call `refuse` before other calls.

    Call this before the script's first line, because trackers keep their bound methods.
    """
    thread = threading.get_ident()

    def is_guarded() -> bool:
        return is_skipping() and threading.get_ident() == thread and not is_unwatched()

    def log(run: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        return None if is_skipping() else run(*args, **options)

    def send(_: object, data: object) -> None:
        if isinstance(data, bytes) and data.startswith(UPLOADS) and is_guarded():
            refuse("it would send values of a skipped epoch to a server")

    def start_program(*_: object) -> None:
        if is_guarded() and is_called_by_script():
            refuse("it would pass values of a skipped epoch to another program")

    handlers: dict[Calls | str, Handler] = {
        "http.client.send": send,
        "subprocess.Popen": start_program,
        "os.system": start_program,
    }
    stack = intercept(Policy.PROTECT, handlers)

    def patch(paths: list[str], module: Any) -> None:
        for path in paths:
            kind, _, name = path.rpartition(".")
            owner = getattr(module, kind, None) if kind else module
            if hasattr(owner, name):
                stack.enter_context(patched(owner, name, log))

    for package, paths in TRACKER_CALLS.items():
        after_import(package, partial(patch, paths))
    return stack
