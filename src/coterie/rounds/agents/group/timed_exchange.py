"""The part of a timed round that runs in the background: encode, exchange and take the outer step.

It works on copies, and changes neither the learner nor the agent's global state. An aborted
exchange therefore leaves no trace, and its steps enter the next round.

Shape suffixes: M agents, E epochs of the round, B buffers.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

import torch
from torch import Tensor

from coterie.cluster.transport.control.timed_messages import EndRound, TrainedEpoch
from coterie.leases import Span, merge_spans
from coterie.machine.compute.host_copies import HostCopy
from coterie.rounds.agents.group.drift_probe import DriftProbe
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.round_state import RoundShares, UpdateNorms
from coterie.rounds.agents.group.step import MIN_WEIGHT, NO_LEASE
from coterie.rounds.agents.group.timed_state import StepQueue
from coterie.rounds.agents.group.timed_update import start_update
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.effects import EffectGenerator
from coterie.sync.parser import parse
from coterie.training.checksums import digest_of
from coterie.training.outliers import Sizes, largest_gradient
from coterie.training.sketches import sketch_of


class _Tally(NamedTuple):
    """What the agents have told each other about their steps."""

    weights: dict[str, float]
    trained: tuple[TrainedEpoch, ...]
    changed_MB: Tensor  # 1 if an agent sends a buffer, and otherwise 0
    have_all_failed: bool


@dataclass
class TimedResult:
    """What the agents have agreed on in a round, apart from the parameters."""

    trained: tuple[TrainedEpoch, ...]
    have_all_failed: bool
    buffers: dict[int, Tensor] = field(default_factory=dict)
    norms: UpdateNorms | None = None
    digest: int | None = None
    sketch: str | None = None
    digest_s: float = 0.0
    seconds: float = 0.0


def _to_doubles(buffer: Tensor) -> Tensor:
    """Flatten a buffer. An int64 becomes two halves, because a float64 would round it."""
    flat = buffer.flatten()
    if flat.dtype == torch.int64:
        flat = torch.cat([flat >> 32, flat & 0xFFFFFFFF])
    return flat.double()


def _from_doubles(flat: Tensor, like: Tensor) -> Tensor:
    if like.dtype == torch.int64:
        high, low = flat.long().chunk(2)
        flat = (high << 32) | low
    return flat.view(like.shape).to(like.dtype)


def _gradient_norms(member: GroupMember, queue: StepQueue) -> list[tuple[Tensor, float]]:
    """Return the norms and weights of the steps that no round has committed."""
    return [*islice(reversed(member.learner.gradient_norms), len(queue.taken))]


class _JudgedProbe(DriftProbe):
    """Ignores a suspect gradient, which is judged only with the next round.

    A faulty one would suggest a huge drift, and shorten every agent's rounds for long.
    """

    def __init__(self, member: GroupMember, queue: StepQueue) -> None:
        super().__init__(member.vectors, member.learner.trained)
        self._member, self._queue = member, queue

    def drift(self, correction_N: Tensor) -> float | None:
        drift = super().drift(correction_N)
        if drift is None or not self._member.judges_updates:
            return drift
        gradient = largest_gradient(_gradient_norms(self._member, self._queue))
        return drift if gradient <= self._member.size_history.max_gradient else None


class TimedExchange:
    """One agent's exchange. Create it between two steps, because it copies the model."""

    def __init__(self, member: GroupMember, queue: StepQueue, order: EndRound) -> None:
        self.order = order
        self.failure = queue.failure
        self.outlier_reason = ""
        self.steps = list(queue.taken)
        self.sent_buffers = queue.buffers.changed()
        self.local_values = queue.local.copy_for_round()
        self.result: TimedResult | None = None
        self._name = member.name
        self._members = member.membership.members
        self._spans = member.learner.trained.spans
        self._vectors = member.vectors
        self._history = member.size_history
        self._is_judged = member.judges_updates
        self._gradient = 0.0
        if self._is_judged:  # Later, reading the norms would wait behind the next steps.
            self._gradient = largest_gradient(_gradient_norms(member, queue))
        self._buffer_change = partial(queue.buffers.change, self.sent_buffers)
        self._global_buffers = dict(queue.buffers.values)
        shares = RoundShares(self._members, dict.fromkeys(self._members, NO_LEASE), {})
        ctx = member.step_context(order.last_round, shares)
        self.update = start_update(member, parse(order.strategy), ctx, bool(self.steps))
        self.probe = _JudgedProbe(member, queue)

    def run(self) -> EffectGenerator[None]:
        """Exchange with all agents of the group, and set `result`."""
        began_s = yield effects.WallTime()
        if not self.update.encode(has_steps=bool(self.steps) and not self.failure):
            self.failure = f"The update of round {self.order.last_round} contains NaN or infinity."
        if self.failure:
            self.steps = []
        tally = yield from self._exchange_tallies()
        result = TimedResult(tally.trained, tally.have_all_failed)
        if any(tally.weights.values()):
            result.buffers = yield from self._average_buffers(tally)
            yield from self.update.average(tally.weights)
        if self.steps and self.update.is_averaged:
            num_samples = float(sum(step.num_samples for step in self.steps))
            fraction = tally.weights[self._name] / sum(tally.weights.values())
            result.norms = UpdateNorms(HostCopy(self.update.products), num_samples, fraction)
        ended_s = yield effects.WallTime()
        result.seconds = ended_s - began_s
        if self.order.digest and self.update.is_averaged:
            result.digest, result.sketch = self._vectors.run_beside_steps(self._summarise)
            result.digest_s = (yield effects.WallTime()) - ended_s
        self.result = result

    def _summarise(self) -> tuple[int, str | None]:
        parts = [self.update.next_global_N[span] for span in self._spans]
        return digest_of(parts), sketch_of(parts) if self.order.sketch else None

    def _exchange_tallies(self) -> EffectGenerator[_Tally]:
        """Gather which samples each agent has trained, so that any agent can report the round."""
        epochs = list(self.order.num_untrained)
        spans: dict[int, list[Span]] = {epoch: [] for epoch in epochs}
        losses = dict.fromkeys(epochs, 0.0)
        for step in self.steps:
            spans[step.data_epoch] += step.spans
            losses[step.data_epoch] += step.loss_sum
        rows = [(epoch, *span) for epoch in epochs for span in merge_spans(spans[epoch])]
        weight = 0.0
        changed_B = [0.0] * len(self._global_buffers)
        if self.steps:
            weight = max(MIN_WEIGHT, sum(step.weight for step in self.steps))
            weight *= self.order.trust.get(self._name, 1.0)
            for index, values in self.sent_buffers.items():
                changed_B[index] = float(values.isfinite().all())

        figures = [len(rows), weight, bool(self.failure), *losses.values(), *changed_B]
        header = torch.cat([torch.tensor(figures, dtype=torch.float64), self._describe_sizes()])
        gathered = torch.stack((yield effects.AllGather(header)))
        headers, sizes = gathered.tensor_split([len(figures)], dim=1)
        counts_M, weights_M, failed_M = headers[:, :3].T
        changed_MB = headers[:, 3 + len(epochs) :]
        if self._is_judged:
            verdict = self._history.judge(sizes, self._members.index(self._name))
            factors_M = weights_M.new_tensor(verdict.factors)
            weights_M, changed_MB = weights_M * factors_M, changed_MB * (factors_M == 1)[:, None]
            self.outlier_reason = verdict.reason
            if verdict.reason:
                self.update.discard()
        padding = [(0, 0, 0)] * (max(1, int(counts_M.max())) - len(rows))
        tables = yield effects.AllGather(torch.tensor(rows + padding).flatten())

        losses_E = headers[:, 3 : 3 + len(epochs)].sum(0).tolist()
        trained = {e: TrainedEpoch({}, loss) for e, loss in zip(epochs, losses_E, strict=True)}
        for name, count, table in zip(self._members, counts_M.tolist(), tables, strict=True):
            for epoch, start, stop in table.view(-1, 3).tolist()[: int(count)]:
                by_agent = trained[epoch].spans
                by_agent[name] = (*by_agent.get(name, ()), (start, stop))
        weights = dict(zip(self._members, weights_M.tolist(), strict=True))
        return _Tally(weights, tuple(trained.values()), changed_MB, bool(failed_M.all()))

    def _describe_sizes(self) -> Tensor:
        if not self._is_judged:
            return torch.zeros(0, dtype=torch.float64)
        num_samples = sum(step.num_samples for step in self.steps)
        loss = sum(step.loss_sum for step in self.steps) / max(1, num_samples)
        sizes = Sizes(self._gradient, loss, self._buffer_change(), self.update.size)
        weight = sum(step.weight for step in self.steps)
        return self._history.describe(self.order.last_round, sizes, weight, len(self.steps))

    def _average_buffers(self, tally: _Tally) -> EffectGenerator[dict[int, Tensor]]:
        """Average the changed buffers. A counter comes from the agent that has trained most."""
        indices = tally.changed_MB.any(0).nonzero().flatten().tolist()
        if not indices:
            return {}
        rank = self._members.index(self._name)
        weights_M = torch.tensor(list(tally.weights.values()), dtype=torch.float64)
        weights_MB = weights_M[:, None] * tally.changed_MB
        fractions_B = (weights_MB[rank] / weights_MB.sum(0)).tolist()
        leaders_B = weights_MB.argmax(0).tolist()
        parts = []
        for index in indices:
            like = self._global_buffers[index]
            fraction = fractions_B[index]
            if not like.is_floating_point():
                fraction = 1.0 if leaders_B[index] == rank else 0.0
            if fraction > 0:
                parts.append(_to_doubles(self.sent_buffers[index]) * fraction)
            else:
                parts.append(torch.zeros_like(_to_doubles(like)))
        total = yield effects.AllReduce(torch.cat(parts))
        means = {}
        for index, part in zip(indices, total.split([len(each) for each in parts]), strict=True):
            like = self._global_buffers[index]
            means[index] = _from_doubles(part, like)
        return means
