"""Settles what is known about a script's mode and world size before its run starts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.config.job import Job
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.sync.real_ranks import check_num_ranks, has_local_steps, unsupported_transform


def pin_script_mode(job: Job, meta: Mapping[str, Any]) -> Job:
    """Fix `ranks`, and `script_mode` if the options or a resumed checkpoint's `meta` decide it."""
    if job.script is None:
        return job
    stored = meta.get("job", {})
    mode = job.script_mode
    ranks = job.ranks or stored.get("ranks") or job.num_ranks
    if meta:
        mode = "real-ranks" if meta.get("has_real_ranks") else "shared-batches"
        if mode == "real-ranks" and job.script_mode == "shared-batches":
            raise JobError(unsupported("script/torchrun"))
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
        if mode == "real-ranks":
            _check_local_steps(stored.get("strategy", "auto"), job.strategy)
    if transform := unsupported_transform(job.strategy):
        if mode == "real-ranks":
            raise JobError(unsupported("real-ranks/strategy", transform))
        mode = "shared-batches"
    if mode == "real-ranks":
        check_num_ranks(job.strategy, ranks)
    launcher = (stored.get("script") or {}).get("launcher", "unknown")
    job = job.with_launcher("torchrun" if mode == "real-ranks" else launcher)
    return job.model_copy(update={"ranks": ranks, "script_mode": mode})


def _check_local_steps(stored: str, strategy: str) -> None:
    if has_local_steps(stored) and not has_local_steps(strategy):
        raise JobError(
            "The ranks of this run have taken local steps, so their optimizer states differ, and "
            f"equal gradients would not keep their weights equal. Pass --strategy '{stored}', or "
            "start a new run."
        )
