"""Converts the runs in which agents shared the batches of a script for torchrun.

Such a script now has real ranks. They cannot continue from an agent's state, so they get its
weights, its optimizer state and its place in the epochs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

State = Mapping[str, Any]
RANK_LAUNCHERS = ("maybe-torchrun", "torchrun")


def migrate_script_mode(job: State) -> dict[str, Any]:
    """Let the checkpoint decide the mode if a job pins a script for torchrun to shared batches."""
    script = job.get("script")
    is_for_torchrun = isinstance(script, Mapping) and script.get("launcher") in RANK_LAUNCHERS
    if is_for_torchrun and job.get("script_mode") == "shared-batches":
        return {**job, "script_mode": "auto"}
    return dict(job)


def migrate_script_meta(meta: State, events: Iterable[State]) -> State:
    """Return the meta of a script's checkpoint, with real ranks if the script is for torchrun.

    Runs before format 4 did not store their launcher, but their agents logged an agreement.
    """
    job = meta.get("job") or {}
    if meta.get("has_real_ranks") or not job.get("script"):
        return meta
    launcher = job["script"].get("launcher")
    if launcher is None:
        is_for_torchrun = any(each.get("key") == "ddp start" for each in events)
    else:
        is_for_torchrun = launcher in RANK_LAUNCHERS
    if not is_for_torchrun:
        return meta
    # All ranks begin with the same state, so the run may continue with any strategy.
    job = {**job, "ranks": job.get("ranks") or len(meta["members"]), "strategy": "auto"}
    return {**meta, "job": job, "has_real_ranks": True}


def migrate_ranks_start(state: State) -> dict[str, Any]:
    """Convert the state file of an agent into the fields of an `EpochStart`."""
    private = state["private"]
    script = private.get("script") or {}
    epoch = private["data_epoch"]
    num_epoch_steps = private.get("num_epoch_steps", 0)
    if epoch and not num_epoch_steps:
        epoch -= 1
        num_epoch_steps = None
    scheduler = private["scheduler"]
    schedulers = [scheduler, *scheduler.get("others", ())] if scheduler else []
    counters = []
    can_skip = True
    for key, counter in script.get("counters", ()):
        if not counter["stride"] or counter["scope"] == "epoch":
            continue
        if counter["is_loop_index"]:
            can_skip = False
            continue
        # An interrupted step had already been counted.
        surplus = counter["stride"] if script["position"] == "repeated-step" else 0
        counters.append((key, counter["value"] - surplus))
    return {
        "num_steps": private["num_steps"],
        "epoch": epoch,
        "num_epoch_steps": num_epoch_steps,
        "can_skip": can_skip,
        "optimizers": private["optimizer"].get("parts", [private["optimizer"]]),
        "schedulers": [(each["inner"], _is_ahead(each, epoch)) for each in schedulers],
        "variables": [*counters, *((key, value) for key, _, value in script.get("results", ()))],
        "strategy": {key: state[key] for key in ("strategy", "round", "memory")},
    }


def _is_ahead(scheduler: State, epoch: int) -> bool:
    """Return whether a scheduler's state includes the script's call that follows the last step."""
    return bool(scheduler["every"] == "step" or scheduler["num_passes"] > epoch)
