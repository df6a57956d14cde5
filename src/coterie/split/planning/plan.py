"""Chooses among one machine, replicas, a split, and replicas of a split."""

from __future__ import annotations

import bisect
import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain

import numpy as np

from coterie.errors import JobError
from coterie.llm.training.step_memory import choose_row_limits
from coterie.model_split import (
    Generation,
    ModelSize,
    PlannedStage,
    Shard,
    SplitPlan,
    StageMachine,
    Training,
)
from coterie.split.planning.bubble import idle_seconds
from coterie.split.planning.caches import with_caches
from coterie.split.planning.less_memory import obeys_limits
from coterie.split.planning.memory import (
    PROCESS_BYTES,
    SAFETY_FACTOR,
    VALUE_BYTES,
    Matrix,
    Shards,
    Work,
    computed_bits,
)
from coterie.split.planning.reasons import (
    describe_groups,
    describe_optimizer,
    describe_packed,
    describe_shortage,
    explain_split,
)
from coterie.split.planning.routes import (
    Transfer,
    busiest_link_s,
    direct_pairs,
    relayed_bytes,
    to_coordinator_s,
    transfers,
)
from coterie.split.planning.stage_costs import StageCosts, best_shards

Layout = tuple[tuple[StageMachine, ...], ...]  # the machines of each pipeline

MAX_MACHINES = 32  # in one plan
MICRO_TOKENS = (64, 128, 256, 512, 2048)
MIN_GAIN_PER_AGENT = 1.02
MIN_GAIN_OF_CHANGE = 1.15  # Moving a cut costs the time to load weights.
SHORTAGE_STEP_BYTES = 10**7
LENGTH_STEP_TOKENS = 64
# The cuts minimise the sum of the stages' times to this power. A high power balances a pipeline,
# whereas a power near 1 fills the fastest machine first, which suits a single request.
TRAINING_POWER = 8.0
GENERATION_POWER = 1.1


class NotEnoughMemory(JobError):
    """The agents cannot hold the model, even together."""

    def __init__(self, text: str, missing_bytes: int = 0) -> None:
        super().__init__(text)
        self.missing_bytes = missing_bytes


def plan_split(
    size: ModelSize,
    work: Work,
    machines: Sequence[StageMachine],
    num_stages: int | None = None,
    previous: SplitPlan | None = None,
) -> SplitPlan:
    """Return the fastest plan that fits into the machines' memory, with its reasons.

    `num_stages` is lowered to the number of machines, so that a run survives the loss of one. The
    `previous` plan is returned itself if it still fits and no other is clearly faster. If its
    routes have changed, it gets new predictions and reasons.

    Raises:
        NotEnoughMemory: If no plan fits.
        JobError: If the model has too few blocks for `num_stages`.
    """
    _check_num_stages(size, num_stages)
    num_requested = num_stages
    num_stages = num_stages and min(num_stages, len(machines))
    search = Search(size, work)
    plans = list(search.plans(machines, num_stages, previous))
    if not plans:
        raise _shortage(size, work, machines, num_stages)
    best = max(plans, key=lambda plan: plan.tokens_per_s / MIN_GAIN_PER_AGENT ** len(plan.stages))
    if previous and num_stages in (None, len(previous.pipelines[0])):
        memory_bytes = {machine.name: machine.memory_bytes for machine in machines}
        fits = all(
            stage.peak_bytes <= memory_bytes.get(stage.agent, 0) for stage in previous.stages
        )
        if fits and isinstance(work, Training):  # The search may not find rebalanced cuts.
            plans += filter(None, [search.with_shards(previous, machines, previous.shards)])
        present = next((plan for plan in plans if _has_same_stages(plan, previous)), previous)
        is_valid = fits and obeys_limits(previous, work)
        if is_valid and best.tokens_per_s < MIN_GAIN_OF_CHANGE * present.tokens_per_s:
            if _routes_of(present) == _routes_of(previous):
                return previous
            best = present
    whole_bytes = search.whole_bytes(max(machines, key=lambda each: each.memory_bytes))
    reasons = explain_split(best, plans, whole_bytes, machines, num_requested)
    limits = describe_groups(size) if len(machines) > 1 else ()
    formats = (*describe_optimizer(size, work), *describe_packed(size))
    return replace(best, reasons=(*reasons, *formats, *limits))


def _has_same_stages(plan: SplitPlan, other: SplitPlan) -> bool:
    return (plan.pipelines, plan.micro_tokens) == (other.pipelines, other.micro_tokens)


def _routes_of(plan: SplitPlan) -> object:
    return plan.direct_pairs, plan.is_link_bound


def _check_num_stages(size: ModelSize, num_stages: int | None) -> None:
    if not num_stages or num_stages <= len(size.cuts):
        return
    if size.groups:
        raise JobError(
            f"The model cannot be split into {num_stages} stages. {describe_groups(size)[0]} "
            f"Choose at most {len(size.cuts)} stages."
        )
    raise JobError(
        f"The model has only {len(size.blocks)} blocks, so it cannot be split into "
        f"{num_stages} stages. Choose fewer stages."
    )


def lacking_bytes(
    size: ModelSize, work: Work, machines: Sequence[StageMachine], num_stages: int | None
) -> int:
    """Return the memory that each machine needs in addition, so that some plan fits."""
    _check_num_stages(size, num_stages)

    def fits(extra_bytes: int) -> bool:
        larger = [replace(each, memory_bytes=each.memory_bytes + extra_bytes) for each in machines]
        return any(Search(size, work).plans(larger, num_stages, None, max_replicas=1))

    upper_bytes = 64 * SHORTAGE_STEP_BYTES
    while not fits(upper_bytes):
        upper_bytes *= 8
    extras = range(0, upper_bytes + 1, SHORTAGE_STEP_BYTES)
    return extras[bisect.bisect_left(extras, True, key=fits)]


def _shortage(
    size: ModelSize, work: Work, machines: Sequence[StageMachine], num_stages: int | None
) -> NotEnoughMemory:
    """Describe the missing memory, and the settings with which the model would fit."""
    known = machines or [StageMachine("", 0, PROCESS_BYTES, 1.0, 1.0)]
    extra_bytes = lacking_bytes(size, work, known, num_stages)
    missing_bytes = extra_bytes * (num_stages or len(known))
    search = Search(size, work)
    groups_fit = all(any(search.holds(each, group) for each in known) for group in size.groups)
    are_too_small = not (groups_fit and any(map(search.holds_ends, known)))
    bits = _fitting_bits(size, work, known, num_stages)
    text = describe_shortage(
        work, len(machines), missing_bytes, extra_bytes, num_stages, bits, are_too_small
    )
    if isinstance(work, Training) and work.optimizer_bits == 8:
        text += " This assumes that AdamW stores its state in 8 bits."
    if not groups_fit:
        text = " ".join([text, *describe_groups(size)])
    if isinstance(work, Training) and (length := _fitting_length(size, work, known, num_stages)):
        text += f" The model also fits with shorter examples: --max-length {length}"
    return NotEnoughMemory(text, missing_bytes)


def _fitting_bits(
    size: ModelSize, work: Work, machines: Sequence[StageMachine], num_stages: int | None
) -> int:
    """Return the highest precision of quantised weights that fits, or 0 if none does."""
    for bits in () if any(size.packed) else (8, 4):
        search = Search(size, replace(work, bits=bits))
        if any(search.plans(machines, num_stages, None, max_replicas=1)):
            return bits
    return 0


def _fitting_length(
    size: ModelSize, work: Training, machines: Sequence[StageMachine], num_stages: int | None
) -> int:
    """Return the length to which examples would have to be truncated, or 0 if none fits."""

    def fits(length: int) -> bool:
        step_tokens = min(work.step_tokens, length * work.num_examples)
        shorter = replace(work, longest_tokens=length, step_tokens=step_tokens)
        return any(Search(size, shorter).plans(machines, num_stages, None, max_replicas=1))

    lengths = range(LENGTH_STEP_TOKENS, work.longest_tokens, LENGTH_STEP_TOKENS)
    return LENGTH_STEP_TOKENS * bisect.bisect_left(lengths, True, key=lambda n: not fits(n))


def _micro_sizes(size: ModelSize, work: Training, machines: Sequence[StageMachine]) -> list[int]:
    """Return the numbers of tokens in a micro-batch that are worth comparing."""
    sizes: Sequence[int] = (0, *MICRO_TOKENS)
    if len(machines) == 1 and (gpu_bits := computed_bits(work, machines[0].gpu_bits)):
        # An agent that holds the whole model chooses by this rule too.
        room_bytes = machines[0].memory_bytes - machines[0].base_bytes
        sizes = [choose_row_limits(size, work, gpu_bits, room_bytes).max_tokens]
    mean_tokens = math.ceil(work.step_tokens / work.num_examples)
    most_tokens = min(work.step_tokens, work.max_micro_tokens or work.step_tokens)
    return sorted({min(max(n, mean_tokens), most_tokens) for n in sizes})


def _layouts(
    machines: Sequence[StageMachine], num_stages: int, num_replicas: int, order: Sequence[str]
) -> Iterator[Layout]:
    """Arrange the fastest, the largest and the best connected machines as pipelines.

    Agents keep their earlier `order`, so that they can reuse the layers that they have cached.
    """
    ranks = {name: rank for rank, name in enumerate(order)}
    machines = sorted(machines, key=lambda each: (-each.flops_per_s, each.name not in ranks))
    for quality in ("flops_per_s", "read_bytes_per_s", "memory_bytes", "link_bytes_per_s"):
        ranked = sorted(machines, key=lambda each: -getattr(each, quality))
        columns = [ranked[n * num_replicas : (n + 1) * num_replicas] for n in range(num_stages)]
        best = columns[0]
        columns.sort(key=lambda column: (ranks.get(column[0].name, -1), column[0].name))
        yield tuple(zip(*columns, strict=True))
        yield tuple(zip(*(each for each in columns if each is not best), best, strict=True))


def _layout_of(plan: SplitPlan, machines: Sequence[StageMachine]) -> Layout:
    by_name = {machine.name: machine for machine in machines}
    return tuple(tuple(by_name[stage.agent] for stage in row) for row in plan.pipelines)


class Search:
    """Predicts the speed of every layout that is worth comparing."""

    def __init__(self, size: ModelSize, work: Work) -> None:
        self._size = size
        self._work = work
        self._cuts = size.cuts
        self._costs = functools.lru_cache(maxsize=128)(self._compute_costs)

    def plans(
        self,
        machines: Sequence[StageMachine],
        num_stages: int | None,
        previous: SplitPlan | None,
        max_replicas: int = MAX_MACHINES,
    ) -> Iterator[SplitPlan]:
        """Yield the plans that fit into memory."""
        work = self._work
        num_machines = min(len(machines), max(MAX_MACHINES, num_stages or 0))
        orders = [[stage.agent for stage in previous.stages] if previous else []]
        sizes = [1]
        if isinstance(work, Training):
            max_replicas = min(max_replicas, work.num_examples)
            sizes = _micro_sizes(self._size, work, machines)
            # Earlier stages wait less, so the fastest machines are of most use there.
            fastest = sorted(machines, key=lambda each: (-each.flops_per_s, each.name))
            orders += [] if previous else [[each.name for each in fastest]]
        layouts = dict.fromkeys(
            layout
            for length in ([num_stages] if num_stages else range(1, num_machines + 1))
            for num_replicas in range(1, min(max_replicas, num_machines // length) + 1)
            for order in orders
            for layout in _layouts(machines, length, num_replicas, order)
        )
        for num_tokens in sizes:
            yield from filter(None, (self._plan(layout, num_tokens) for layout in layouts))

    def with_shards(
        self, plan: SplitPlan, machines: Sequence[StageMachine], shards: Sequence[Shard] | None
    ) -> SplitPlan | None:
        """Give the agents of a training plan these shards, or else balanced ones, if they fit."""
        return self._plan(_layout_of(plan, machines), plan.micro_tokens, shards)

    def stage_seconds(self, plan: SplitPlan, machines: Sequence[StageMachine]) -> dict[str, float]:
        """Predict the time of a micro-batch on each agent of a training plan."""
        costs = chain(*self._layout_costs(_layout_of(plan, machines), plan.micro_tokens))
        pairs = zip(plan.stages, costs, strict=True)
        return {stage.agent: each.seconds(stage.shard) for stage, each in pairs}

    def step_s(self, plan: SplitPlan, machines: Sequence[StageMachine]) -> float:
        """Predict the time of a training step with a plan's own shards and shares."""
        work = self._work
        assert isinstance(work, Training)
        by_agent = self.stage_seconds(plan, machines)
        layout = _layout_of(plan, machines)
        seconds = [[by_agent[each.name] for each in row] for row in layout]
        return work.step_tokens / self._with_training(plan, work, layout, seconds).tokens_per_s

    def whole_bytes(self, machine: StageMachine) -> float:
        """Return the least memory with which a machine could hold all layers."""
        return SAFETY_FACTOR * float(self._costs(machine, 0, 1).peak_bytes_MSS[:, 0, -1].min())

    def holds_ends(self, machine: StageMachine) -> bool:
        """Return whether a machine can hold the embeddings and the head, which are never split."""
        return math.isfinite(self._costs(machine, 0, 1).seconds_SS[-1, -1])

    def holds(self, machine: StageMachine, blocks: range) -> bool:
        """Return whether a machine can hold some blocks in a stage that is not the last."""
        return math.isfinite(self._costs(machine, 1, 1).seconds_SS[blocks.start, blocks.stop])

    def _compute_costs(self, machine: StageMachine, num_later: int, num_tokens: int) -> StageCosts:
        shards = Shards(self._size, has_ends=not num_later)
        return StageCosts.of(machine, shards, self._work, num_tokens, num_later)

    def _layout_costs(self, layout: Layout, num_tokens: int) -> list[list[StageCosts]]:
        return [
            [self._costs(each, len(row) - 1 - n, num_tokens) for n, each in enumerate(row)]
            for row in layout
        ]

    def _plan(
        self, layout: Layout, num_tokens: int, shards: Sequence[Shard] | None = None
    ) -> SplitPlan | None:
        work = self._work
        costs = self._layout_costs(layout, num_tokens)
        if shards is None:
            power = TRAINING_POWER if isinstance(work, Training) else GENERATION_POWER
            seconds_PNSS = np.array([[each.seconds_SS for each in row] for row in costs])
            if (shards := best_shards(list(seconds_PNSS.max(axis=0) ** power))) is None:
                return None
        seconds = [list(map(StageCosts.seconds, row, shards)) for row in costs]
        if math.inf in chain(*seconds):
            return None
        pipelines = tuple(tuple(map(StageCosts.stage, row, shards)) for row in costs)
        plan = SplitPlan(pipelines, (), 0.0)
        if isinstance(work, Training):
            return self._with_training(
                replace(plan, micro_tokens=num_tokens), work, layout, seconds
            )
        return self._with_generation(plan, work, layout, seconds)

    def _with_training(
        self, plan: SplitPlan, work: Training, layout: Layout, seconds: list[list[float]]
    ) -> SplitPlan:
        """Predict a step from its busiest stage or link, and choose shares if there are none."""
        rows = self._transfers(plan, layout, plan.micro_tokens)
        link_s = busiest_link_s(chain(*rows))
        num_micro = max(len(layout), math.ceil(work.step_tokens / plan.micro_tokens))
        ends_PM = np.array(
            [
                _pipeline_seconds(stages, row_s, row, link_s, num_micro)
                for stages, row_s, row in zip(plan.pipelines, seconds, rows, strict=True)
            ]
        )
        counts = np.array([round(share * num_micro) for share in plan.shares] or [1] * len(layout))
        numbers = np.arange(len(layout))
        for _ in range(num_micro - counts.sum()):
            counts[ends_PM[numbers, counts].argmin()] += 1
        step_s = float(ends_PM[numbers, counts - 1].max())
        if len(layout) > 1:
            field = "params" if work.trains_all else "adapter_params"
            gradient_bytes = VALUE_BYTES * Shards(self._size, True).total(field)[0, -1]
            sent_bytes = float(gradient_bytes) / len(layout[0])
            step_s += 2 * to_coordinator_s((each, sent_bytes) for each in chain(*layout))
        slowest_s = max(map(max, seconds))
        return replace(
            plan,
            shares=tuple((counts / num_micro).tolist()),
            tokens_per_s=work.step_tokens / step_s,
            break_even_bytes_per_s=relayed_bytes(chain(*rows)) / slowest_s,
            direct_pairs=direct_pairs(rows),
            is_link_bound=link_s > slowest_s,
        )

    def _with_generation(
        self, plan: SplitPlan, work: Generation, layout: Layout, seconds: list[list[float]]
    ) -> SplitPlan:
        """Predict the speed with one client for each pipeline, and give spare memory to caches."""
        rows = self._transfers(plan, layout, 1)
        trips_s = list(map(_trip_s, rows))
        rates = [1 / (sum(row) + trip_s) for row, trip_s in zip(seconds, trips_s, strict=True)]
        memory_bytes = {each.name: each.memory_bytes for row in layout for each in row}
        return replace(
            with_caches(plan, self._size, work, memory_bytes),
            shares=tuple(rate / sum(rates) for rate in rates),
            tokens_per_s=sum(rates),
            break_even_bytes_per_s=relayed_bytes(rows[0]) / sum(seconds[0]),
            direct_pairs=direct_pairs(rows),
            is_link_bound=trips_s[0] > sum(seconds[0]),
        )

    def _transfers(self, plan: SplitPlan, layout: Layout, num_tokens: int) -> list[list[Transfer]]:
        """Return the transfers of some tokens in each pipeline."""
        stages = plan.pipelines[0]
        token_bytes = VALUE_BYTES if len(stages) > 1 else 0
        sizes = [num_tokens * token_bytes * self._cuts[stage.shard.start] for stage in stages]
        # A server forms its next batch from the embeddings, so it always receives them.
        return [transfers(row, sizes, isinstance(self._work, Generation)) for row in layout]


def _pipeline_seconds(
    stages: Sequence[PlannedStage],
    stages_s: Sequence[float],
    row: Sequence[Transfer],
    link_s: float,
    num_micro: int,
) -> Matrix:
    """Return the time of one pipeline for each number of micro-batches from 1 to `num_micro`."""
    # A chain of direct transfers still begins and ends at the coordinator.
    transfers_s = 2 * _trip_s(row) + (2 * row[0].sender.latency_s if row[0].link else 0.0)
    idle_s = idle_seconds(stages_s, [each.num_in_flight for each in stages], transfers_s)
    counts_M = np.arange(1, num_micro + 1)
    trip_s = sum(stages_s) + transfers_s
    busiest_M = (np.outer(counts_M, stages_s) + idle_s).max(axis=1)
    # With few micro-batches, a stage has only one pass of each to fill its wait with.
    filled_M = trip_s + (counts_M - 1) * max(link_s, max(stages_s) / 2)
    longest_M = np.maximum(busiest_M, filled_M)
    return np.asarray(longest_M)


def _trip_s(row: Sequence[Transfer]) -> float:
    return sum(each.seconds for each in row)
