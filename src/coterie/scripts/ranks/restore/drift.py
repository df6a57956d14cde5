"""Keeps the weights of ranks on unlike machines together, which DDP assumes but does not check.

A script may keep different weights on purpose, as with local SGD. Weights are therefore copied only
while they differ by no more than rounding, and ranks on like machines are left alone. A larger
difference stops the run, because it may also be an amplified rounding error.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field

import torch
from torch import Tensor

from coterie.errors import TrainingError
from coterie.scripts.ranks.contract import RankLink
from coterie.scripts.ranks.restore.capture import is_dense
from coterie.scripts.ranks.restore.observe import Training
from coterie.scripts.ranks.restore.peers import Peers
from coterie.sync.drift import DriftMonitor, Replica, Verdict, pause_after_s
from coterie.training.checksums import digest_of
from coterie.training.sketches import describe_platform, sketch_of

DIVERGED_ERROR = (
    "The ranks run on unlike machines, and the weights of {names} differ from those of {source} by "
    "more than rounding. Make all ranks change their weights alike, or resume on like machines. If "
    "the script keeps different weights on purpose, call `torch.use_deterministic_algorithms(True, "
    "warn_only=True)`, which turns off this check."
)
DETERMINISTIC_WARNING = (
    "The ranks run on unlike machines, whose weights can drift apart by rounding. Coterie does not "
    "correct that with deterministic algorithms, so that the run can be repeated. Use like "
    "machines for long deterministic runs."
)


@dataclass
class DriftChecks:
    """Compares the ranks' weights at their meetings. Rank 0 decides when."""

    training: Training
    peers: Peers
    link: RankLink
    check_at_s: float = 0.0
    _are_unlike: bool | None = field(default=None, init=False)

    def check(self) -> None:
        """Compare the weights, and copy those that have drifted. All ranks must call this."""
        if self._are_unlike is None:
            self._are_unlike = self._compare_machines()
        began_s = time.monotonic()
        if self._are_unlike:
            self._realign()
        pause_s = pause_after_s(time.monotonic() - began_s) if self._are_unlike else float("inf")
        self.check_at_s = time.monotonic() + pause_s

    def _compare_machines(self) -> bool:
        """Return whether the ranks' weights need syncing."""
        is_deterministic = torch.are_deterministic_algorithms_enabled()
        own = describe_platform(self.training.device), is_deterministic
        platforms, are_deterministic = zip(*self.peers.share(own), strict=True)
        are_unlike = len(set(platforms)) > 1
        if are_unlike and any(are_deterministic):
            self.link.warn(DETERMINISTIC_WARNING)
        return are_unlike and not any(are_deterministic)

    def _realign(self) -> None:
        """Copy the tensors that have drifted from rank 0."""
        weights = self._weights()
        reports = self.peers.gather((digest_of(weights), sketch_of(weights)))
        replicas = {f"rank {rank}": Replica(*each) for rank, each in enumerate(reports)}
        # A new monitor accepts no more than rounding, however often a difference returns.
        verdict = DriftMonitor().judge(replicas) if replicas else Verdict("")
        diverged, indices = self.peers.scatter(lambda _: ([*verdict.diverged], [*verdict.tensors]))
        if diverged:  # The newest checkpoint then precedes the divergence.
            source = self.peers.scatter(lambda _: verdict.source)
            raise TrainingError(DIVERGED_ERROR.format(names=" and ".join(diverged), source=source))
        for index in indices:
            own = weights[index]
            own.copy_(self.peers.scatter(lambda _, own=own: own))  # type: ignore[misc]

    def _weights(self) -> list[Tensor]:
        # Changes through `data` leave a graph valid that the script has already built.
        parameters = self.training.model.parameters()
        return [each.data for each in parameters if each.requires_grad and is_dense(each)]
