"""Chooses the implementation of a language model's AdamW. No torch is imported."""

from __future__ import annotations

from coterie.config.fields import CallableRef
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec

ADAMW = "torch.optim:AdamW"
IMPLEMENTATION_KEYS = {"fused", "foreach", "capturable", "differentiable"}


def chosen_optimizer(spec: object, named: CallableRef) -> CallableRef:
    """Return the optimizer that a task trains with, given the one that its job names.

    The fused AdamW computes the same steps in a few launches, and needs no temporary values.
    """
    if not isinstance(spec, LanguageModelSpec) or named.call != ADAMW:
        return named
    if named.kwargs.keys() & IMPLEMENTATION_KEYS:
        return named
    return named.model_copy(update={"kwargs": {**named.kwargs, "fused": True}})


def has_fused_optimizer(job: Job) -> bool:
    """Return whether a job's optimizer updates the parameters without temporary values."""
    assert job.optimizer is not None
    return bool(chosen_optimizer(job.task, job.optimizer).kwargs.get("fused"))
