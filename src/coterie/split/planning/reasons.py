"""Explains how a model was split, or why it does not fit."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise

from coterie.errors import format_size
from coterie.model_split import (
    ModelSize,
    PlannedStage,
    SplitPlan,
    StageMachine,
    Training,
    describe_compact_state,
)
from coterie.split.planning.memory import Work

MAX_SHOWN_GROUPS = 4


def describe_layout(plan: SplitPlan) -> str:
    """Name the kind of a plan, such as "a split into 3 stages"."""
    num_replicas = len(plan.pipelines)
    num_stages = len(plan.pipelines[0])
    model = f"a split into {num_stages} stages" if num_stages > 1 else "the whole model"
    if num_replicas > 1:
        return f"{num_replicas} replicas of {model}"
    return model if num_stages > 1 else f"{model} on one agent"


def explain_split(
    best: SplitPlan,
    plans: Sequence[SplitPlan],
    whole_bytes: float,
    machines: Sequence[StageMachine],
    num_requested: int | None,
) -> tuple[str, ...]:
    """Return the sentences that say why `best` was chosen among `plans`."""
    used = {stage.agent for stage in best.stages}
    reasons = [f"The plan is {describe_layout(best)}, with a predicted {_speed(best)}."]
    if num_requested and num_requested > len(machines):
        reasons.append(f"There are too few agents for the {num_requested} requested stages.")
    elif num_requested:
        reasons.append("The number of stages was given.")
    elif all(len(plan.pipelines[0]) > 1 for plan in plans):
        needed = format_size(whole_bytes, "GB")
        reasons.append(f"No agent has the memory for the whole model, which needs {needed}.")
    reasons += _alternatives(best, plans)
    reasons += describe_stages(best, machines)
    if unused := [each.name for each in machines if each.name not in used]:
        reasons.append(f"Adding {', '.join(unused):.200} would not make it faster.")
    reasons += _describe_routes(best, machines)
    if mbit_per_s := best.break_even_bytes_per_s * 8 / 1e6:
        reasons.append(
            f"The coordinator's link becomes the bottleneck below {_number(mbit_per_s)} Mbit/s."
        )
    return tuple(reasons)


def _describe_routes(plan: SplitPlan, machines: Sequence[StageMachine]) -> Iterator[str]:
    remote = {each.name for each in machines if each.link_bytes_per_s < math.inf}
    direct = set(map(frozenset, plan.direct_pairs))
    pairs = [pair for row in plan.pipelines for pair in pairwise(each.agent for each in row)]
    relayed = [pair for pair in pairs if {*pair} <= remote and frozenset(pair) not in direct]
    if direct and not relayed:
        yield "Stages on other machines send to each other directly."
    elif relayed:
        names = ", and between ".join(f"{a} and {b}" for a, b in relayed[:MAX_SHOWN_GROUPS])
        more = f", and for {len(relayed) - MAX_SHOWN_GROUPS} more pairs"
        yield (
            f"There is no direct link between {names}{more * (len(relayed) > MAX_SHOWN_GROUPS)}, "
            "so the coordinator relays their tensors."
        )


def describe_groups(size: ModelSize) -> tuple[str, ...]:
    """Say which blocks cannot be separated, if there are any."""
    if not (spans := [f"{group[0]} to {group[-1]}" for group in size.groups]):
        return ()
    if len(spans) == 1:
        return (f"Blocks {spans[0]} share keys or other state, so one agent must hold them all.",)
    listed = ", ".join(spans[:MAX_SHOWN_GROUPS]) + (", ..." if spans[MAX_SHOWN_GROUPS:] else "")
    return (f"No cut may divide a group of blocks that share keys or other state ({listed}).",)


def describe_packed(size: ModelSize) -> tuple[str, ...]:
    """Say which weights keep the format of the files, whatever the precision of a stage is."""
    num_packed, packed_bytes = size.packed
    if not num_packed:
        return ()
    return (
        f"The files hold {num_packed / size.params:.0%} of the weights in "
        f"{8 * packed_bytes / num_packed:.2g} bits, and they keep that size in memory.",
    )


def describe_optimizer(size: ModelSize, work: Work) -> tuple[str, ...]:
    """Say why the optimizer's state is stored in 8 bits, if it is."""
    if not isinstance(work, Training) or work.optimizer_bits != 8:
        return ()
    return (describe_compact_state(size.compact_params),)


def _alternatives(best: SplitPlan, plans: Sequence[SplitPlan]) -> Iterator[str]:
    def kind(plan: SplitPlan) -> tuple[bool, bool]:
        return len(plan.pipelines) > 1, len(plan.pipelines[0]) > 1

    fastest = {kind(plan): plan for plan in sorted(plans, key=lambda plan: plan.tokens_per_s)}
    for key, plan in sorted(fastest.items()):
        if key != kind(best):
            yield f"{describe_layout(plan).capitalize()} would reach {_speed(plan)}."


def describe_stages(plan: SplitPlan, machines: Sequence[StageMachine]) -> list[str]:
    """Say what each agent holds, and how much memory it needs."""
    by_name = {machine.name: machine for machine in machines}
    return [_describe_stage(stage, by_name[stage.agent]) for stage in plan.stages]


def _describe_stage(stage: PlannedStage, machine: StageMachine) -> str:
    first, last = stage.shard.start, stage.shard.stop - 1
    blocks = f"block {first}" if first == last else f"blocks {first} to {last}"
    parts = [blocks] * (first <= last) + ["the embeddings and the head"] * stage.shard.has_ends
    recomputes = ", recomputes activations," if stage.recomputes else ""
    peak = format_size(stage.peak_bytes, "GB")
    limit = format_size(machine.memory_bytes, "GB")
    return (
        f"{stage.agent} holds {', '.join(parts)} in {stage.bits} bits{recomputes} and needs up to "
        f"{peak} of its {limit}."
    )


def _speed(plan: SplitPlan) -> str:
    return f"{_number(plan.tokens_per_s)} tokens/s"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def describe_shortage(
    work: Work,
    num_agents: int,
    missing_bytes: int,
    extra_bytes: int,
    num_stages: int | None,
    fitting_bits: int,
    are_too_small: bool,
) -> str:
    """Say how much memory is missing, in total and on each agent, and what would help."""
    missing = f"{format_size(missing_bytes, 'GB')} of memory is missing"
    if not num_agents:
        return f"No agent is connected, so {missing}. Add an agent."
    more = "Use more agents and --stages" if num_stages else "Add an agent"
    remedies = ["Add an agent with more memory" if are_too_small else more]
    remedies.append(f"give each agent {format_size(extra_bytes, 'GB')} more")
    if isinstance(work, Training) and work.trains_all:
        remedies.append("train a LoRA adapter instead of all weights")
    elif fitting_bits:
        remedies.append(f"quantise the weights with --bits {fitting_bits}")
    agents = "one agent" if num_agents == 1 else f"{num_agents} agents"
    advice = f"{', '.join(remedies[:-1])}, or {remedies[-1]}"
    return f"The model does not fit on {agents}: {missing}. {advice}."
