"""Measures the trivial baseline that a trained model has to beat."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import nn

from coterie.machine.compute.torch_device import fork_random_state
from coterie.runs.comparison import BatchLosses
from coterie.runs.verdict import BASE_MODEL, CONSTANT, UNTRAINED, BaselineScores
from coterie.tasks.datasets.passes import seeded_rng
from coterie.tasks.supervised import Supervised

MAX_COPIED_VALUES = 1 << 24  # of the initial weights
UNTRAINED_KINDS = ("autoencoder", "clusters", "contrastive", "prototypes")


def _has_usual_score(task: object) -> bool:
    return isinstance(task, Supervised) and type(task).score is Supervised.score


class Baseline:
    """The scores of a trivial predictor, such as a constant or the untrained model.

    Create it before `model` is trained or restored, because it may copy the initial weights.

    A task can supply its own with a method `trivial_scores(model)`, which is called once and
    returns a description and metrics, such as `("a random policy", {"return": 22.0})`.
    """

    def __init__(self, task: Any, model: nn.Module) -> None:
        self._task = task
        self._model = model
        self._own: tuple[str, dict[str, float]] | None = None
        kind = getattr(task, "kind", "")
        parts = {f"{k}/": v for k, v in task.tasks.items()} if kind == "multi" else {"": task}
        self._parts = {k: v for k, v in parts.items() if _has_usual_score(v)}
        for part in self._parts.values():
            vars(part).setdefault("constant_scores", None)
        self._has_base = kind == "language_model" and task.spec.evaluates_start
        self._start_losses: list[float] = []
        self._initial = {}
        tensors = self._tensors() if self._has_base or kind in UNTRAINED_KINDS else {}
        with suppress(ValueError):  # Lazy modules have no values yet.
            is_adapter = self._has_base and task.spec.lora
            if is_adapter or sum(each.numel() for each in tensors.values()) <= MAX_COPIED_VALUES:
                self._initial = {k: v.detach().to("cpu", copy=True) for k, v in tensors.items()}

    def _tensors(self) -> dict[str, torch.Tensor]:
        named = (*self._model.named_parameters(), *self._model.named_buffers())
        return {name: each for name, each in named if each.requires_grad or not self._has_base}

    def scores(self, is_untrained: bool = False) -> BaselineScores:
        """Return the baseline's name, with its lowest and highest value of each metric.

        Constant predictions are scored during the model's first evaluation, so call this after it.
        """
        is_supplied = hasattr(self._task, "trivial_scores")
        if not self._own and (self._has_base if is_untrained else is_supplied or self._initial):
            self._own = "", {}
            with suppress(Exception), fork_random_state(), seeded_rng(0):
                self._own = self._task.trivial_scores(self._model) if is_supplied else self._start()
        name, own = self._own or (CONSTANT, {})
        found = [(k, each) for k, v in self._parts.items() for each in v.constant_scores or ()]
        values: dict[str, list[float]] = {}
        for prefix, scores in [("", own), *found]:
            for metric in (each for each in scores if math.isfinite(scores[each])):
                values.setdefault(prefix + metric, []).append(scores[metric])
        return {name: {k: sorted({min(v), max(v)}) for k, v in values.items()}} if values else {}

    def _start(self) -> tuple[str, dict[str, float]]:
        losses = getattr(self._task, "batch_losses", None)
        with self.initial_weights():
            scores = self._task.score(self._model)
        scores.pop("alignment", None)  # It is best for features that are all alike.
        if self._has_base:
            self.set_base_scores(scores)
            self._task.batch_losses = losses
        return BASE_MODEL if self._has_base else UNTRAINED, scores

    def set_scores(self, name: str, scores: dict[str, float]) -> None:
        """Use known scores instead of measuring the task's baseline."""
        self._own = name, scores

    def set_base_scores(self, scores: dict[str, float]) -> None:
        """Take a language model's latest evaluation as that of its initial weights."""
        self._own = BASE_MODEL, scores
        self._start_losses = [loss / max(1, num) for loss, num in self._task.batch_losses]

    def batch_losses(self) -> BatchLosses | None:
        """Return a language model's latest losses, if its run compares them with its start."""
        if not self._has_base:
            return None
        batches = self._task.batch_losses
        losses = [loss / max(1, num) for loss, num in batches]
        weights = [num for _, num in batches]
        return BatchLosses(self._task.num_test, losses, weights, self._start_losses)

    @contextmanager
    def initial_weights(self) -> Iterator[None]:
        """Load the initial weights temporarily, if they were copied."""
        tensors = {name: each.detach() for name, each in self._tensors().items()}
        trained = {name: tensors[name].to("cpu", copy=True) for name in self._initial}
        try:
            for name, values in self._initial.items():
                tensors[name].copy_(values)
            with torch.no_grad():
                yield
        finally:
            for name, values in trained.items():
                tensors[name].copy_(values)
