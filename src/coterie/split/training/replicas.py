"""Checks that the replicas of each shard hold the same weights, and repairs them if they do not."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Sequence

from coterie.cluster.workers.concurrency import run_all
from coterie.runs.log import events
from coterie.split.training.calls import RemoteStage
from coterie.split.training.state import copy_parameters
from coterie.split.training.step import Pipelines
from coterie.sync.drift import TIME_SHARE, DriftMonitor, Replica, pause_after_s


class ReplicaChecks:
    """Compares the replicas of a split model between two steps."""

    def __init__(self, log: events.Log) -> None:
        self._log = log
        self._monitors = defaultdict[int, DriftMonitor](DriftMonitor)  # by the shard's position
        self._check_at_s = self._may_realign_s = 0.0

    async def check_if_due(self, pipelines: Pipelines, step_number: int) -> None:
        """Compare the replicas of all shards, unless that was done recently."""
        began_s = time.monotonic()
        if len(pipelines.replicas) < 2 or began_s < self._check_at_s:
            return
        shards = enumerate(zip(*pipelines.replicas, strict=True))
        costs_s = await run_all(self._check(self._monitors[n], s, step_number) for n, s in shards)
        self._check_at_s = time.monotonic() + pause_after_s(max(costs_s))

    async def _check(
        self, monitor: DriftMonitor, stages: Sequence[RemoteStage], step_number: int
    ) -> float:
        """Compare and repair the replicas of one shard, and return the time of the comparison."""
        began_s = time.monotonic()
        request = {"has_sketch": monitor.needs_sketches([each.platform for each in stages])}
        responses = await run_all(stage.call("digest", request) for stage in stages)
        by_name = {stage.agent.name: stage for stage in stages}
        reports = dict(zip(by_name, (each.values for each in responses), strict=True))
        verdict = monitor.judge({n: Replica(r["digest"], r["sketch"]) for n, r in reports.items()})
        compared_s = time.monotonic()
        source = verdict.source
        names = reports[source]["names"]

        async def copy(targets: Sequence[str], copied: Collection[str]) -> None:
            await copy_parameters(by_name[source], [by_name[each] for each in targets], copied)

        if verdict.warning:
            self._log(events.RunWarning(text=verdict.warning))
        if diverged := verdict.diverged:
            digests = {name: each["digest"] for name, each in reports.items()}
            self._log(events.Disagreement(round=step_number, digests=digests, members=diverged))
            await copy(diverged, {*names})
            for name in diverged:
                reason = f"received the parameters of {source}, because its own differed"
                self._log(events.Agent(member=name, state="healed", reason=reason))
        if verdict.tensors and began_s >= self._may_realign_s:
            num = len(verdict.tensors)
            self._log(events.Realignment(source=source, members=verdict.drifted, num_tensors=num))
            await copy(verdict.drifted, {names[index] for index in verdict.tensors})
            self._may_realign_s = compared_s + (time.monotonic() - compared_s) / TIME_SHARE
        return compared_s - began_s
