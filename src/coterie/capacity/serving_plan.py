"""Decides how a described cluster answers requests to a model: whole on each machine, or split."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from coterie.capacity.request_placement import (
    RequestPlacement,
    answer_times_s,
    describe_placement,
    place_requests,
)
from coterie.capacity.serving_split import ServingSplit, best_serving_split, capacity_bytes
from coterie.config.cluster import Cluster
from coterie.errors import JobError
from coterie.runs.event_text import format_duration
from coterie.world import Layer


@dataclass(frozen=True)
class ServingPlan:
    """The better of two ways, with the reason against the other."""

    model_bytes: int
    num_layers: int  # 0 if the model cannot be split
    whole: RequestPlacement | None
    split: ServingSplit | None
    refusal: str  # of the way that is impossible; empty if both were compared

    @property
    def is_split(self) -> bool:
        """Whether the model is to be split."""
        if self.whole is None or self.split is None:
            return self.whole is None
        return self.split.expected_s < self.whole.expected_s

    def as_dict(self) -> dict[str, Any]:
        """The fields of the JSON output."""
        split = self.split and {
            "expected_s": _finite(self.split.expected_s),
            "stages": [
                {"machines": stage.kind, "layers": list(stage.layers), "seconds": stage.seconds}
                for stage in self.split.stages
            ],
        }
        return {
            "chosen": "split" if self.is_split else "replicate",
            "model_bytes": self.model_bytes,
            "replicate": self.whole and self.whole.as_dict(),
            "split": split,
            "refused": self.refusal,
        }


def plan_serving(cluster: Cluster, model_bytes: int, chain: Sequence[Layer]) -> ServingPlan:
    """Compare the whole model on each machine with a split; `chain` is empty if there is none.

    Raises JobError if the machines can answer neither way.
    """
    answer_s = answer_times_s(cluster)
    fitting = {
        kind.name: answer_s[kind.name]
        for kind in cluster.machines
        if kind.name in answer_s and capacity_bytes(kind) >= model_bytes
    }
    whole, split, refusal = None, None, ""
    try:
        if not fitting:
            raise JobError(_too_large(cluster, model_bytes))
        requests = cluster.requests and cluster.requests.model_copy(update={"seconds": fitting})
        whole = place_requests(cluster.model_copy(update={"requests": requests}))
    except JobError as error:
        if not chain:
            raise
        refusal = str(error)
    if not chain:
        refusal = "the model is small, or no chain of layers"
    else:
        try:
            split = best_serving_split(cluster, chain, answer_s)
        except JobError as error:
            if whole is None:
                raise
            refusal = str(error)
    if whole is None and (split is None or not math.isfinite(split.expected_s)):
        raise JobError(f"{refusal}; split among the machines it cannot answer all requests either")
    return ServingPlan(model_bytes, len(chain), whole, split, refusal)


def describe_serving_plan(plan: ServingPlan) -> Iterator[str]:
    """A plan in sentences."""
    layers = f" in {plan.num_layers} layers" if plan.num_layers else ""
    yield f"Model: {plan.model_bytes / 1e6:,.1f} MB{layers}."
    stages = " --stages auto" if plan.is_split else ""
    yield f"Run it where requests arise: coterie serve RUN --listen HOST:PORT{stages}"
    if plan.is_split:
        assert plan.split is not None
        yield (
            f"Chosen: split: {plan.split.describe()}: predicted "
            f"{format_duration(plan.split.expected_s)} a request."
        )
        for stage in plan.split.stages:
            machines = f"{stage.num_machines:,} × " if stage.num_machines > 1 else ""
            num = f"{len(stage.layers)} layers" if len(stage.layers) > 1 else "one layer"
            yield f"Estimated: {machines}{stage.kind}: {format_duration(stage.seconds)} for {num}."
        yield f"Estimated: {format_duration(plan.split.transfer_s)} between machines."
        if plan.whole is None:
            yield f"Rejected: the whole model on each machine: {plan.refusal}."
        else:
            whole_s = format_duration(plan.whole.expected_s)
            yield f"Rejected: the whole model on each machine: {whole_s} a request."
        return
    assert plan.whole is not None
    yield "Chosen: the whole model on each machine that answers."
    yield from describe_placement(plan.whole)
    if plan.split is not None:
        found = (
            f"{format_duration(plan.split.expected_s)} a request"
            if math.isfinite(plan.split.expected_s)
            else "it cannot answer all requests"
        )
        yield f"Rejected: split: {plan.split.describe()}: {found}."
    else:
        yield f"Rejected: split: {plan.refusal or 'one machine answers sooner than several'}."


def _too_large(cluster: Cluster, model_bytes: int) -> str:
    largest = max(cluster.machines, key=capacity_bytes)
    return (
        f"expected a machine that holds the model's {model_bytes / 1e9:,.3g} GB, found at most "
        f"{capacity_bytes(largest) / 1e9:,.3g} GB on {largest.name}"
    )


def _finite(seconds: float) -> float | None:
    return seconds if math.isfinite(seconds) else None
