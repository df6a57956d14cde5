"""Evaluates the global parameters, alone or with the test batches divided among the agents.

Helpers send the outputs of their batches to the first agent, which computes the metrics from all
batches in their usual order. The result is therefore that of a single agent, for any metric. The
first agent evaluates a helper's batches itself if the helper failed or has a different model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import Evaluate, ScoreBatchInfo
from coterie.errors import PeerUnreachable
from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.machine.dependencies.torch_modules import eval_mode
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.queued_steps import beside_steps
from coterie.rounds.agents.runtime import effects
from coterie.tasks.base import DivisibleTask
from coterie.tasks.supervised import Supervised
from coterie.training.model_digest import model_digest
from coterie.training.serialization import pack_state, unpack_state

MAX_PART_BYTES = 1 << 28  # The coordinator does not divide outputs that come near this.

Evaluation = dict[str, Any]  # fields of `Scores`


def evaluate(member: GroupMember, order: Evaluate) -> effects.EffectGenerator[Evaluation | None]:
    """Return the metrics and how they were computed, or None on a helper."""
    if not order.bounds:
        num_simulated = _num_simulated(member)
        alone = partial(member.vectors.run, partial(_alone, member))
        result: Evaluation = yield effects.ComputeMetrics(alone, (num_simulated,))
        return result
    digest = yield effects.ComputeMetrics(partial(_digest, member), ())
    divided = partial(_divided, member, order, digest)
    if start := order.includes_start and (yield from divided(is_start=True)):
        member.learner.baseline.set_base_scores(start["metrics"])
    if (latest := (yield from divided(is_start=False))) and start:
        latest["alone_s"] += start["alone_s"]
    return latest


def _num_simulated(member: GroupMember) -> int:
    """Return the training samples whose time a simulation charges for an evaluation."""
    task = member.learner.task
    num_assumed = task.num_train // 4
    if isinstance(task, DivisibleTask) and task.is_divisible:
        return min(num_assumed, task.num_test // 3)  # A forward pass is a third of a step.
    return num_assumed


def _divided(
    member: GroupMember, order: Evaluate, digest: int | None, is_start: bool
) -> effects.EffectGenerator[Evaluation | None]:
    (first, *helpers), own = order.bounds, order.bounds[member.name]
    fraction = (own[-1] - own[0]) / order.bounds[helpers[-1]][-1]
    simulated = (int(fraction * _num_simulated(member)),)

    def compute(part: Callable[..., Any], name: str) -> effects.ComputeMetrics:
        run = partial(part, member, order.bounds[name], is_start)
        return effects.ComputeMetrics(partial(member.vectors.run, run), simulated)

    if member.name != first:
        data = yield compute(partial(_packed_part, digest), member.name)
        yield from beside_steps(member, _send_part(first, data))
        return None
    began_s = yield effects.Now()
    outputs = yield compute(_part, first)
    alone_s = ((yield effects.Now()) - began_s) / fraction
    parts: dict[str, Any] = {}
    received = yield from beside_steps(member, _receive_parts(helpers))
    for helper, data in received.items():
        with suppress(Exception):
            other_digest, other = unpack_state(data.numpy().tobytes())
            is_complete = len(other) == len(order.bounds[helper]) - 1
            parts |= {helper: other} if is_complete and other_digest == digest and digest else {}
    while True:  # A helper's malformed outputs must not end the run.
        joined = [*outputs]
        for helper in helpers:
            joined += parts.get(helper) or (yield compute(_part, helper))
        combine = partial(_combine, member, joined, may_fail=bool(parts))
        if (metrics := (yield effects.ComputeMetrics(combine, ()))) is not None:
            return {"metrics": metrics, "alone_s": alone_s, "helpers": tuple(parts)}
        parts = {}


def _send_part(first: str, data: bytes) -> effects.EffectGenerator[None]:
    yield effects.SendTensor(first, torch.tensor([len(data)]))
    yield effects.SendTensor(first, torch.frombuffer(bytearray(data), dtype=torch.uint8))


def _receive_parts(helpers: list[str]) -> effects.EffectGenerator[dict[str, Tensor]]:
    parts = {}
    for helper in helpers:
        size = int((yield effects.ReceiveTensor(helper, torch.zeros(1, dtype=torch.int64))))
        if not 0 < size <= MAX_PART_BYTES:
            raise PeerUnreachable(helper)
        parts[helper] = yield effects.ReceiveTensor(helper, torch.empty(size, dtype=torch.uint8))
    return parts


def _alone(member: GroupMember) -> Evaluation:
    """Evaluate all batches, and record them so that later evaluations can be divided."""
    learner = member.learner
    task = member.learner.task
    bounds = [0]
    sizes_bytes = list[int]()
    if not (isinstance(task, DivisibleTask) and task.is_divisible):
        with _global_model(member):
            return {"metrics": learner.score()}

    def outputs() -> Iterator[Any]:
        for num, output in task.score_batches(learner.model):
            bounds.append(bounds[-1] + num)
            sizes_bytes.extend(t.nbytes for t in tree_leaves(output) if isinstance(t, Tensor))
            yield output

    with _global_model(member), eval_mode(learner.model):
        metrics = task.combine_scores(outputs())
    return {"metrics": metrics, "batches": ScoreBatchInfo(tuple(bounds), sum(sizes_bytes))}


def _digest(member: GroupMember) -> int | None:
    with suppress(Exception), _global_model(member), eval_mode(member.learner.model):
        return model_digest(member.learner.model)
    return None


def _part(member: GroupMember, bounds: tuple[int, ...], is_start: bool) -> list[Any]:
    """Return the outputs of the model, or of its start, for the batches between these indices."""
    task = member.learner.task
    model = member.learner.model
    assert isinstance(task, DivisibleTask)
    weights = member.learner.baseline.initial_weights() if is_start else nullcontext()
    with _global_model(member), weights, eval_mode(model):
        return [output for _, output in task.score_batches(model, bounds)]


def _packed_part(
    digest: int | None, member: GroupMember, bounds: tuple[int, ...], is_start: bool
) -> bytes:
    with suppress(Exception):  # The first agent repeats the batches, and reports a real error.
        if len(data := pack_state((digest, _part(member, bounds, is_start)))) <= MAX_PART_BYTES:
            return data
    return pack_state((None, []))


def _combine(member: GroupMember, outputs: list[Any], may_fail: bool) -> dict[str, float] | None:
    task = member.learner.task
    assert isinstance(task, DivisibleTask)
    with torch.no_grad(), suppress(*[Exception] * may_fail):
        metrics = task.combine_scores(outputs)
        if isinstance(task, Supervised):
            task.score_constants(outputs)
        return metrics
    return None


@contextmanager
def _global_model(member: GroupMember) -> Iterator[None]:
    """Load the global parameters temporarily, since the local ones may differ."""
    learner = member.learner
    global_params_N = member.constrained_params()
    learner.random_state.release()
    if global_params_N is None:
        yield
        return
    local_params_N = member.vectors.take("local", len(global_params_N), global_params_N.dtype)
    learner.trained.copy_values(local_params_N)
    learner.load_vector(global_params_N)
    try:
        with member.rewound():
            yield
    finally:
        learner.load_vector(local_params_N)
        if member.queue is not None:
            member.vectors.give_back({"local": local_params_N})
