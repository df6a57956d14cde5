"""Settles what is known about a script's mode and world size before its run starts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.config.job import Job
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.sync.parser import suits_real_ranks


def pin_script_mode(job: Job, meta: Mapping[str, Any]) -> Job:
    """Fix `ranks`, and `script_mode` if the options or a resumed checkpoint's `meta` decide it."""
    if job.script is None:
        return job
    stored = meta.get("job", {})
    mode = job.script_mode
    ranks = job.ranks or stored.get("ranks") or job.num_ranks
    if meta:
        mode = "real-ranks" if meta.get("has_real_ranks") else "shared-batches"
        if job.script_mode not in ("auto", mode):
            raise JobError(
                f"This run was trained with --script-mode {mode}, and cannot be resumed in another "
                "mode. Remove the option, or start a new run."
            )
        if mode == "real-ranks" and ranks != stored["ranks"]:
            raise JobError(
                f"This run has the state of {stored['ranks']} ranks, and cannot be resumed with "
                f"{ranks}. Remove --ranks, or start a new run. The number of agents may change. "
                f"For `coterie deploy`, pass --set ranks={stored['ranks']}."
            )
    if not suits_real_ranks(job.strategy):
        if mode == "real-ranks":
            raise JobError(unsupported("real-ranks/strategy"))
        mode = "shared-batches"
    launcher = (stored.get("script") or {}).get("launcher", "unknown")
    job = job.with_launcher("torchrun" if mode == "real-ranks" else launcher)
    return job.model_copy(update={"ranks": ranks, "script_mode": mode})
