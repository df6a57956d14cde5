"""The coordinator's process of a split model, which `coordinator_supervisor` keeps running."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from coterie.cluster.received.from_pretrained import inherit_backup_models
from coterie.errors import EXIT_FAILED, EXIT_REFUSED, CoterieError
from coterie.launch.start.coordinator_supervisor import ERROR_HEADING
from coterie.machine.dependencies.torch_import import import_torch
from coterie.machine.processes.child_process import EXIT_INTERRUPTED, announce_own_exit
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.signals import receive_signals
from coterie.machine.processes.standby import FLAG, receive_arguments
from coterie.runs.folder.liveness import clear_mark
from coterie.runs.folder.run_folder import RunRefused
from coterie.runs.folder.run_lock import share_lock


def main(
    run_folder: str,
    launcher_pid: str,
    resume: str = "",
    restart_mode: str = "",
    has_caller: str = "",
) -> int:
    """Coordinate a run, and return its exit code."""
    share_lock(Path(run_folder))
    die_with_parent(int(launcher_pid), signal.SIGTERM)  # This signal saves the state first.
    signal.signal(signal.SIGINT, _abort)
    if has_caller:
        from coterie.llm.post_training.user_process import connect_to_caller

        connect_to_caller()
    os.dup2(2, 1)  # What the user's code prints goes to the coordinator's log.
    clear_mark()  # After a crash, loading the data again must not count as silence.
    try:
        import_torch()
        inherit_backup_models()
        from coterie.launch.split_delivery import StageOutputs
        from coterie.split.run.coordinator import train_split

        start = Path(resume) if resume else None
        end = train_split(Path(run_folder), start, StageOutputs.measure, bool(restart_mode))
        exit_code, failure = end.exit_code, end.summary.get("error", "")
    except CoterieError as error:
        is_refused = isinstance(error, RunRefused) and not restart_mode
        exit_code, failure = EXIT_REFUSED if is_refused else EXIT_FAILED, str(error)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    if failure:
        print("", ERROR_HEADING, failure, sep="\n", flush=True)
    return exit_code


def _abort(number: int, frame: object) -> None:
    raise KeyboardInterrupt  # The handler of asyncio would wait for a blocking call to return.


if __name__ == "__main__":
    announce_own_exit()
    receive_signals()
    if sys.argv[1] == FLAG:
        from coterie.launch.processes.split_standby import prepare

        prepare(*sys.argv[2:])
        receive_arguments()  # The file that comes with them holds the lock of the run folder.
    sys.exit(main(*sys.argv[1:]))
