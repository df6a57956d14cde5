"""Converts the queues of releases 0.16 to 0.22.

The queue's version stays 2, and its tables keep their columns. Jobs that release 0.23 has started
may still be running, and would otherwise fail to record their ends.
"""

from __future__ import annotations

import json
import os
import secrets
import sqlite3
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.host.identity import config_folder

PRUNED_REASON = "The search has stopped it."
DEVICE_DEFAULTS = {"accepts_code": True, "has_files": True, "awaited": "", "unused_gpus": ""}


def is_migrated(connection: sqlite3.Connection) -> bool:
    """Return whether `migrate_queue` has converted a queue, which its version cannot tell."""
    return bool(connection.execute("PRAGMA table_info(migrated)").fetchall())


def migrate_queue(connection: sqlite3.Connection, folder: Path) -> None:
    """Convert the rows of the queue in a folder, all or none. It must have the current tables."""
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        _add_stop_causes(connection)
        _add_plans(connection, folder)
        connection.execute("CREATE TABLE IF NOT EXISTS migrated (unused)")


def migrate_device(device: dict[str, Any]) -> dict[str, Any]:
    """Complete what an earlier pool has stored about a device.

    This happens at each read, because that pool rewrites its devices until it restarts.
    """
    return {**DEVICE_DEFAULTS, "site": {}, **device}


def _add_stop_causes(connection: sqlite3.Connection) -> None:
    """Derive why a job was told to end from its reason, which is all that 0.20 stored."""
    rows = connection.execute(
        "SELECT id, reason FROM jobs LEFT JOIN details USING (id) "
        "WHERE ended_s IS NULL AND is_cancelled AND reason != '' AND stop_cause IS NULL"
    )
    for job_id, reason in rows.fetchall():
        cause = "pruned" if reason.startswith(PRUNED_REASON) else "failed"
        connection.execute("INSERT OR IGNORE INTO details (id) VALUES (?)", [job_id])
        connection.execute("UPDATE details SET stop_cause = ? WHERE id = ?", [cause, job_id])


def _add_plans(connection: sqlite3.Connection, folder: Path) -> None:
    """Give each job of release 0.16 a plan, with which it still works in the project itself."""
    rows = connection.execute("SELECT id, submission, state, submitted_s, started_s FROM jobs")
    for job_id, text, state, submitted_s, started_s in rows.fetchall():
        submission = json.loads(text)
        if submission.get("workspace"):
            continue
        plan = _new_plan(Path(submission["folder"]), folder)
        # A job without variables cannot be resumed, and such a script may have changed the project.
        has_run_script = submission.get("is_script") and started_s
        if state in ("queued", "running") or (
            state in ("failed", "cancelled") and not has_run_script
        ):
            _store_variables(plan)
        _mark_snapshot(submission, submitted_s)
        text = json.dumps(submission | {"workspace": json.dumps(plan)})
        connection.execute("UPDATE jobs SET submission = ? WHERE id = ?", [text, job_id])
        # Its pool recorded no version, without which the next one would not restart its runs.
        connection.execute("INSERT OR IGNORE INTO facts VALUES ('version', '\"0.16\"')")


def _new_plan(project: Path, queue_folder: Path) -> dict[str, str]:
    drive = project.drive.removesuffix(":").replace("\\", "+")
    return {
        "id": secrets.token_hex(6),
        "kind": "built-in",
        "python": sys.executable,
        "private_folder": str((config_folder() / "private").absolute()),
        "store": str(queue_folder / "workspaces"),
        "folder": "/".join(filter(None, [drive, *project.parts[1:]])),
    }


def _store_variables(plan: dict[str, str]) -> None:
    """Store this process's variables for a job, because those of its submission were not kept."""
    path = Path(plan["private_folder"], f"{plan['id']}.json")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with atomic_write(path, is_durable=True, is_secret=True) as partial:
        partial.write_text(json.dumps(dict(os.environ)), "ascii")


def _mark_snapshot(submission: dict[str, Any], submitted_s: float) -> None:
    """Mark the copy of a job's code. The mark's date tells frozen files from the job's outputs."""
    root = Path(submission.get("root", ""))
    runs = Path(submission["folder"], submission["run_folder"]).resolve().parent
    for code in (root, *root.parents):
        if code.parent == runs and code.suffix.startswith(".code"):
            with suppress(OSError):  # A copy without a mark is only never deleted.
                (mark := code / ".coterie-job").touch(exist_ok=False)
                os.utime(mark, (submitted_s, submitted_s))
