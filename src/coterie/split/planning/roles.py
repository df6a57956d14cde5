"""Decides which agents learn, which generate responses, and which hold the teacher."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from coterie.errors import format_size
from coterie.model_split import (
    Generation,
    ModelSize,
    PlannedStage,
    SplitPlan,
    StageMachine,
    Training,
)
from coterie.split.planning.memory import SAFETY_FACTOR, VALUE_BYTES, WEIGHT_BYTES, Shards
from coterie.split.planning.plan import MIN_GAIN_OF_CHANGE, NotEnoughMemory, Search, plan_split
from coterie.split.planning.stage_costs import EFFICIENCY, StageCosts

MAX_SEQUENCES = 64  # that a generator is given at once
CACHE_BLOCK_TOKENS = 128
CACHE_SLACK = 1.25
TEACHER_TOKENS = 512  # in a micro-batch, unless one response is longer
SENT_VALUE_BYTES = 2  # of an adapter on a link
MAX_CANDIDATES = 4  # for the learner, and for the teacher


@dataclass(frozen=True)
class OnlineWork:
    """The work of one step of GRPO or distillation."""

    size: ModelSize
    training: Training
    num_groups: int
    group_size: int
    prompt_tokens: float
    response_tokens: float  # an estimate of the mean
    max_lag: int
    num_stages: int | None = None
    teacher: ModelSize | None = None
    teacher_bits: int | None = None
    teacher_stages: int | None = None

    @property
    def adapter_bytes(self) -> int:
        """The size of the adapter on a link."""
        return SENT_VALUE_BYTES * sum(p.adapter_params for p in self.size.parts(self.size.whole))

    @property
    def teaching(self) -> Generation:
        """The work of a teacher, which keeps no cache."""
        return Generation(0, max(TEACHER_TOKENS, self.training.longest_tokens), self.teacher_bits)


@dataclass(frozen=True)
class PlannedGenerator:
    """An agent that holds the whole model for generation."""

    bits: int
    cache_bytes: int
    needed_bytes: int  # in addition to the agent's other roles
    group_s: float  # for the responses to one prompt
    adapter_s: float  # to receive the adapter


@dataclass(frozen=True)
class Roles:
    """The agents of each role. An agent may have several, and then does one thing at a time."""

    learners: tuple[PlannedStage, ...]
    teachers: tuple[PlannedStage, ...]
    generators: Mapping[str, PlannedGenerator] = field(hash=False)
    primary: str  # the generator that takes whatever the others leave
    learn_s: float
    teach_s: float
    step_s: float = math.inf
    unused: Mapping[str, str] = field(default_factory=dict, hash=False)  # with the reasons

    @property
    def places(self) -> tuple[frozenset[str], frozenset[str]]:
        """The names of the learners, and those of the teachers."""
        return _names(self.learners), _names(self.teachers)

    def for_learner(self, machines: Sequence[StageMachine]) -> list[StageMachine]:
        """Return the learner's machines, without the memory of their other roles."""
        taken = {name: each.needed_bytes for name, each in self.generators.items()}
        for stage in self.teachers:
            taken[stage.agent] = taken.get(stage.agent, 0) + stage.peak_bytes
        return [each for each in _using(machines, taken) if each.name in _names(self.learners)]


def plan_roles(
    work: OnlineWork, machines: Sequence[StageMachine], previous: Roles | None = None
) -> Roles:
    """Return the fastest roles. The learner and the teacher move only for a clear gain.

    The `peak_bytes` of the returned stages leave out what their agents use without a model.

    Raises:
        NotEnoughMemory: If the agents cannot hold all roles.
    """
    options = [*_options(work, machines, previous)] or [*_options(_lean(work), machines, previous)]
    if not options:
        raise _shortage(work, machines)
    best = min(options, key=lambda each: each.step_s)
    kept = [each for each in options if previous and each.places == previous.places]
    present = min(kept, key=lambda each: each.step_s, default=best)
    return present if present.step_s <= MIN_GAIN_OF_CHANGE * best.step_s else best


def _lean(work: OnlineWork) -> OnlineWork:
    """Return the work with the smallest learner, because the fastest one takes all it can get."""
    training = work.training
    bits = training.bits or (16 if work.size.stored_bits <= 16 else None)
    lean = replace(training, always_recomputes=True, max_micro_tokens=training.longest_tokens)
    return replace(work, training=replace(lean, bits=bits))


def _options(
    work: OnlineWork, machines: Sequence[StageMachine], previous: Roles | None
) -> Iterator[Roles]:
    """Reserve a generator first, because the stages of the other roles can be cut to fit."""
    learners, teachers = previous.places if previous else (frozenset[str](), frozenset[str]())
    able = {m.name: found for m in machines if (found := _generator(work, m, is_smallest=True))}
    by_room = sorted(machines, key=lambda each: each.base_bytes - each.memory_bytes)
    by_speed = sorted(able, key=lambda name: able[name].group_s)
    firsts = [*by_speed[:2], *[m.name for m in by_room if m.name in able][:1], *by_speed[-1:]]
    for first in dict.fromkeys(firsts):
        reserved = {first: able[first].needed_bytes}
        free = _using(machines, reserved)
        for learning in _pipelines(work.size, work.training, free, work.num_stages, learners):
            stages = _own_bytes(learning, free)
            learn_s = work.training.step_tokens / learning.tokens_per_s
            left = _using(free, {each.agent: each.peak_bytes for each in stages})
            for teaching in _teachers(work, left, teachers, _names(stages)):
                roles = Roles(stages, teaching, {}, "", learn_s, _teach_s(work, teaching, machines))
                if complete := _with_generators(work, roles, machines):
                    yield complete


def _pipelines(
    size: ModelSize,
    work: Training | Generation,
    machines: Sequence[StageMachine],
    num_stages: int | None,
    present: frozenset[str],
) -> list[SplitPlan]:
    """Return the fastest pipelines with the fewest stages, and one on the present agents."""
    search = Search(size, work)
    own = [each for each in machines if each.name in present]
    lengths = [min(num_stages, len(machines))] if num_stages else range(1, len(machines) + 1)
    for length in lengths:
        if plans := [*search.plans(machines, length, None, max_replicas=1)]:
            # The search tries only the best machines, which another role may use better.
            groups = [own, *([each] for each in machines if length == 1)]
            for group in (each for each in groups if len(each) == length):
                plans += search.plans(group, length, None, max_replicas=1)
            ranked = sorted(plans, key=lambda plan: plan.tokens_per_s)
            best = [*{_names(plan.stages): plan for plan in ranked}.values()]  # on the same agents
            best.sort(key=lambda plan: (_names(plan.stages) != present, -plan.tokens_per_s))
            return best[:MAX_CANDIDATES]
    return []


def _teachers(
    work: OnlineWork,
    machines: Sequence[StageMachine],
    present: frozenset[str],
    learners: frozenset[str],
) -> Iterator[tuple[PlannedStage, ...]]:
    if work.teacher is None:
        yield ()
        return
    others = [each for each in machines if each.name not in learners]
    for group in (machines, others) if len(others) >= (work.teacher_stages or 1) else (machines,):
        for plan in _pipelines(work.teacher, work.teaching, group, work.teacher_stages, present):
            yield _own_bytes(plan, machines)


def _own_bytes(plan: SplitPlan, machines: Sequence[StageMachine]) -> tuple[PlannedStage, ...]:
    base_bytes = {each.name: each.base_bytes for each in machines}
    return tuple(
        replace(each, peak_bytes=each.peak_bytes - each.cache_bytes - base_bytes[each.agent])
        for each in plan.stages
    )


def _teach_s(
    work: OnlineWork, stages: Sequence[PlannedStage], machines: Sequence[StageMachine]
) -> float:
    """Predict the time for which the teacher's slowest stage scores the responses of a step."""
    by_name = {m.name: m for m in machines}
    num_tokens = work.training.step_tokens
    seconds = [0.0]
    for stage in stages:
        assert work.teacher is not None
        machine, parts = by_name[stage.agent], work.teacher.parts(stage.shard)
        flops = 2 * num_tokens * sum(part.active_params for part in parts)
        sent_bytes = (len(stages) > 1) * 2 * num_tokens * work.teacher.hidden_size * VALUE_BYTES
        link_s = 2 * machine.latency_s + sent_bytes / machine.link_bytes_per_s
        seconds.append(flops / (EFFICIENCY * machine.flops_per_s) + link_s)
    return max(seconds)


def _generator(
    work: OnlineWork, machine: StageMachine, is_smallest: bool = False
) -> PlannedGenerator | None:
    """Plan a generator with the largest cache that takes at most half of the spare memory."""
    size = work.size
    generation = Generation(0, bits=work.training.bits, uses_integers=False)
    costs = StageCosts.of(machine, Shards(size, True), generation, 1, 0)
    stage = costs.stage(size.whole)
    longest = CACHE_BLOCK_TOKENS * math.ceil(work.training.longest_tokens / CACHE_BLOCK_TOKENS)
    cached = (block.cached_values(longest) for block in size.blocks)
    each_bytes = CACHE_SLACK * VALUE_BYTES * sum(longest * n + fixed for n, fixed in cached) or 1
    num_fitting = int((machine.memory_bytes / SAFETY_FACTOR - stage.peak_bytes) / each_bytes)
    if math.isinf(costs.seconds(size.whole)) or num_fitting < 1:
        return None
    num_sequences = 1 if is_smallest else min(max(1, num_fitting // 2), MAX_SEQUENCES)
    cache_bytes = int(num_sequences * each_bytes)
    num_active = sum(part.active_params for part in size.parts(size.whole))
    num_tokens = work.prompt_tokens + work.group_size * work.response_tokens
    num_passes = work.response_tokens * work.group_size / min(num_fitting, MAX_SEQUENCES // 2)
    group_s = 2 * num_active * num_tokens / (EFFICIENCY * machine.flops_per_s)
    group_s += num_passes * num_active * WEIGHT_BYTES[stage.bits] / machine.read_bytes_per_s
    needed_bytes = stage.peak_bytes - machine.base_bytes + cache_bytes
    return PlannedGenerator(stage.bits, cache_bytes, needed_bytes, group_s, _link_s(work, machine))


def _with_generators(
    work: OnlineWork, roles: Roles, machines: Sequence[StageMachine]
) -> Roles | None:
    """Let every agent generate that has the memory, and whose responses would not be too old."""
    taken: dict[str, int] = {}
    for stage in (*roles.learners, *roles.teachers):
        taken[stage.agent] = taken.get(stage.agent, 0) + stage.peak_bytes
    able = {m.name: found for m in _using(machines, taken) if (found := _generator(work, m))}
    if not able:
        return None
    learners = _names(roles.learners)
    primary = min(able, key=lambda name: (name not in learners, able[name].group_s))
    read_s = max(_link_s(work, each) for each in machines if each.name in learners)
    roles = replace(roles, learn_s=roles.learn_s + read_s, primary=primary)
    alone_s = _step_s(work, replace(roles, generators={primary: able[primary]}))
    allowed_s = work.max_lag * alone_s or work.num_groups * able[primary].group_s
    unused = {each.name: "it lacks the memory" for each in machines if each.name not in able}
    for name, each in able.items():
        if name != primary and each.adapter_s + each.group_s > allowed_s:
            unused[name] = (
                f"it needs {each.adapter_s:.2g} s for the adapter and {each.group_s:.2g} s for a "
                f"prompt, but a lag of {work.max_lag} steps allows only {allowed_s:.2g} s"
            )
    generators = {name: each for name, each in able.items() if name not in unused}
    roles = replace(roles, generators=generators, unused=unused)
    return replace(roles, step_s=_step_s(work, roles))


def _step_s(work: OnlineWork, roles: Roles) -> float:
    """Predict a step's duration. With a lag, agents generate whenever they have no other work."""
    rates = {name: 1 / each.group_s for name, each in roles.generators.items()}
    adapter_s = roles.generators[roles.primary].adapter_s
    if not work.max_lag:
        return roles.learn_s + roles.teach_s + adapter_s + work.num_groups / sum(rates.values())
    learners, teachers = roles.places
    busy_s = {
        name: (name in learners) * (roles.learn_s + adapter_s) + (name in teachers) * roles.teach_s
        for name in (*rates, *learners, *teachers)
    }
    order = sorted(rates, key=busy_s.__getitem__)
    ends_s = []
    for num in range(1, len(order) + 1):
        lost_groups = sum(busy_s[name] * rates[name] for name in order[:num])
        ends_s.append((work.num_groups + lost_groups) / sum(rates[name] for name in order[:num]))
    return max(min(ends_s), *busy_s.values())


def _link_s(work: OnlineWork, machine: StageMachine) -> float:
    return 2 * machine.latency_s + work.adapter_bytes / machine.link_bytes_per_s


def _using(machines: Sequence[StageMachine], taken_bytes: Mapping[str, int]) -> list[StageMachine]:
    return [replace(m, base_bytes=m.base_bytes + taken_bytes.get(m.name, 0)) for m in machines]


def _names(stages: Sequence[PlannedStage]) -> frozenset[str]:
    return frozenset(stage.agent for stage in stages)


def _shortage(work: OnlineWork, machines: Sequence[StageMachine]) -> NotEnoughMemory:
    plan_split(work.size, work.training, machines, work.num_stages)  # It explains its own shortage.
    if not any(_generator(work, each) for each in machines):
        return NotEnoughMemory(
            f"A generator needs the whole model, whose files take "
            f"{format_size(work.size.file_bytes, 'GB')}, but no agent has room for it. Add a "
            "larger machine, or pass --bits 4."
        )
    if work.teacher is None:
        return NotEnoughMemory(
            "The agents cannot hold both the learner and a generator, each of which needs its own "
            "copy of the model. Add a machine with --invite, or pass --bits 4."
        )
    return NotEnoughMemory(
        "The agents cannot hold the learner, a generator and the teacher, whose files take "
        f"{format_size(work.teacher.file_bytes, 'GB')}. Add a machine with --invite, or pass "
        "--teacher-bits 4."
    )
