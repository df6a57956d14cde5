"""Evaluates the global parameters, alone or with the test batches divided among the agents.

Helpers send the outputs of their batches to the first agent, which computes the metrics from all
batches in their usual order. The result is therefore that of a single agent, for any metric. The
first agent evaluates a helper's batches itself if the helper failed or has a different model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from coterie.agents.group.member import GroupMember
from coterie.agents.runtime import effects
from coterie.machine.torch_internals import tree_leaves
from coterie.machine.torch_modules import eval_mode
from coterie.tasks.base import DivisibleTask
from coterie.training.model_digest import model_digest
from coterie.training.serialization import pack_state, unpack_state
from coterie.transport.control.messages import Evaluate, ScoreBatchInfo

Evaluation = tuple[dict[str, float], ScoreBatchInfo | None]


def evaluate(member: GroupMember, order: Evaluate) -> effects.EffectGenerator[Evaluation | None]:
    """Return the metrics and how their batches can be divided, or None on a helper."""
    num_simulated = member.learner.task.num_train // 4
    if not order.bounds:
        result: Evaluation = yield effects.ComputeMetrics(partial(_alone, member), (num_simulated,))
        return result
    (first, *helpers), own = order.bounds, order.bounds[member.name]
    num_simulated = num_simulated * (own[-1] - own[0]) // order.bounds[helpers[-1]][-1]
    if member.name != first:
        data = yield effects.ComputeMetrics(partial(_packed_part, member, own), (num_simulated,))
        yield effects.SendTensor(first, torch.tensor([len(data)]))
        yield effects.SendTensor(first, torch.frombuffer(bytearray(data), dtype=torch.uint8))
        return None
    digest, outputs = yield effects.ComputeMetrics(partial(_part, member, own), (num_simulated,))
    for helper in helpers:
        size = yield effects.ReceiveTensor(helper, torch.zeros(1, dtype=torch.int64))
        data = yield effects.ReceiveTensor(helper, torch.empty(int(size), dtype=torch.uint8))
        other_digest, other = unpack_state(data.numpy().tobytes())
        if digest is None or other_digest != digest:
            repeat = partial(_part, member, order.bounds[helper])
            _, other = yield effects.ComputeMetrics(repeat, (num_simulated,))
        outputs += other
    return (yield effects.ComputeMetrics(partial(_combine, member, outputs), ())), None


def _alone(member: GroupMember) -> Evaluation:
    """Evaluate all batches, and record them so that later evaluations can be divided."""
    learner = member.learner
    task = member.learner.task
    bounds = [0]
    sizes_bytes = list[int]()
    if not (isinstance(task, DivisibleTask) and task.is_divisible):
        with _global_model(member):
            return learner.score(), None

    def outputs() -> Iterator[Any]:
        for num, output in task.score_batches(learner.model):
            bounds.append(bounds[-1] + num)
            sizes_bytes.extend(t.nbytes for t in tree_leaves(output) if isinstance(t, Tensor))
            yield output

    with _global_model(member), eval_mode(learner.model):
        metrics = task.combine_scores(outputs())
    return metrics, ScoreBatchInfo(bounds=tuple(bounds), output_bytes=sum(sizes_bytes))


def _part(member: GroupMember, bounds: tuple[int, ...]) -> tuple[int | None, list[Any]]:
    """Return a digest of the model, and its outputs for the batches between these indices."""
    task = member.learner.task
    model = member.learner.model
    assert isinstance(task, DivisibleTask)
    with _global_model(member), eval_mode(model):
        return model_digest(model), [output for _, output in task.score_batches(model, bounds)]


def _packed_part(member: GroupMember, bounds: tuple[int, ...]) -> bytes:
    with suppress(Exception):  # The first agent repeats the batches, and reports a real error.
        return pack_state(_part(member, bounds))
    return pack_state((None, []))


def _combine(member: GroupMember, outputs: list[Any]) -> dict[str, float]:
    assert isinstance(member.learner.task, DivisibleTask)
    with torch.no_grad():
        return member.learner.task.combine_scores(outputs)


@contextmanager
def _global_model(member: GroupMember) -> Iterator[None]:
    """Load the global parameters temporarily, since the local ones may differ."""
    learner = member.learner
    global_params_N = member.constrained_params()
    learner.random_state.release()
    if global_params_N is None:
        yield
        return
    local_params_N = learner.vector()
    learner.load_vector(global_params_N)
    try:
        yield
    finally:
        learner.load_vector(local_params_N)
