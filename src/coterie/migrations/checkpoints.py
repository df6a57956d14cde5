"""Completes the states in checkpoints with the entries that earlier releases did not save.

A checkpoint does not say which class wrote a nested state, and some of those classes are the
user's. Each owner of a state therefore passes it through its own function when it loads it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

State = Mapping[str, Any]


def migrate_learner(state: State, trained_names: Sequence[str]) -> dict[str, Any]:
    """Complete a learner's private state. `trained_names` are the parameters that it trains now.

    >>> migrate_learner({"draws": ["cpu"]}, ["bias"])
    {'trained': ['bias'], 'num_epoch_steps': 0, 'draws': {'torch': ['cpu']}}
    """
    draws = state.get("draws", [])
    if not isinstance(draws, Mapping):  # Format 1 saved only the states of torch's generators.
        draws = {"torch": draws}
    return {"trained": list(trained_names), "num_epoch_steps": 0, **state, "draws": draws}


def migrate_evaluations(learner_state: State) -> State:
    """Return the evaluation schedule in the state of a learner that trains a policy."""
    # Without a record, the next returns are not those of the untrained policy.
    return learner_state.get("evaluations") or {"has_seen_start": False}


def migrate_split_trainer(state: State) -> dict[str, Any]:
    """Complete the trainer of a split model, which once had a single parameter group."""
    return {"other_param_groups": [], **state}


def migrate_federation_meta(meta: State, frozen: State) -> dict[str, Any]:
    """Complete a federation's meta. Without fingerprints, the present `frozen` ones are trusted."""
    return {"frozen": frozen, **meta}


# -- scripts -------------------------------------------------------------------------------------


def migrate_lightning_schedules(state: State) -> State:
    """Convert the state of a Lightning module's only scheduler into that of a list of them."""
    return state if "schedulers" in state else {"schedulers": [state]}


def migrate_lightning_progress(state: State, working_folder: str) -> dict[str, Any]:
    """Complete the state of a Lightning trainer. Without a folder, it has not moved."""
    return {"folder": working_folder, "has_parts": False, **state}


def migrate_script_schedules(state: State) -> dict[str, Any]:
    """Complete the state of a script's schedulers. Format 1 saved a single, simpler one."""

    def migrate(part: State) -> dict[str, Any]:
        is_plateau = "num_bad_epochs" in part["inner"]  # Only ReduceLROnPlateau took a value.
        # Up to format 5, a schedule advanced with the step, and not with the script's call.
        is_ahead = part.get("every") == "step"
        return {"takes_value": is_plateau, "num_calls": 0, "is_ahead": is_ahead, **part}

    return migrate(state) | {"others": [*map(migrate, state.get("others", ()))]}


def migrate_script_loop(state: State) -> dict[str, Any]:
    """Complete the state of a script's loop. An empty entry restores nothing."""
    new = {"epoch_values": {}, "loop_starts": {}, "step": {}, "assigned": [], **state}
    if "running" in new or not new["step"]:
        return new
    # Earlier releases saved only counters and results. A loop's index was among the counters.
    counters = [(key, each) for key, each in new.get("counters", ()) if each["stride"]]
    indices = [(key, each["value"]) for key, each in counters if each["is_loop_index"]]
    assigned = [(key, each["value"]) for key, each in counters if not each["is_loop_index"]]
    assigned += [(key, saved) for key, _, saved in new.get("results", ())]
    number = 1 + max((value for _, value in indices), default=0)
    step = new["step"] | {"indices": indices, "site": 0, "number": number}
    running = [key for key, each in counters if each["scope"] != "epoch"]
    return new | {"step": step, "assigned": assigned, "running": running}


def migrate_saved_file(state: State) -> State:
    """Convert a file of `me.save`, which held a single scheduler in format 1."""
    if isinstance(state.get("scheduler"), Mapping):
        return {**state, "scheduler": [state["scheduler"]]}
    return state


# -- reinforcement learning ----------------------------------------------------------------------


def migrate_episodes(state: State) -> State:
    """Complete the state of ongoing episodes. A return that was not saved is NaN."""
    if "observations" not in state:  # No episode has begun.
        return state
    num = len(state["observations"])
    unknown = {"is_first": [False] * num, "returns": [math.nan] * num, "lengths": [0] * num}
    return {**unknown, "recent_returns": [], **state}


def migrate_replay_buffer(state: State) -> dict[str, Any]:
    """Complete a replay buffer. A gap of 0 means that a transition's successor is unknown."""
    return {"gaps": [0] * len(state["priorities"]), "ages": [], **state}


def migrate_table_collector(state: State) -> dict[str, Any]:
    """Complete the state of a tabular collector, which did not always record action masks."""
    return {"allowed": {}, **state}
