"""Chooses the implementation of a language model's AdamW. No torch is imported."""

from __future__ import annotations

from dataclasses import replace

from coterie.config.fields import CallableRef
from coterie.config.installed import require_package
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError
from coterie.model_split import Training

ADAMW = "torch.optim:AdamW"
ADAMW_8_BITS = "coterie.training.optimizer_8bit:AdamW8bit"
KIND_8_BITS = ADAMW_8_BITS.partition(":")[2]  # as checkpoints name it
ARGUMENTS_8_BITS = ("lr", "betas", "eps", "weight_decay")
IMPLEMENTATION_KEYS = {"fused", "foreach", "capturable", "differentiable"}


def chosen_optimizer(spec: object, named: CallableRef) -> CallableRef:
    """Return the optimizer that a task trains with, given the one that its job names.

    The fused AdamW computes the same steps in a few launches, and needs no temporary values.

    Raises:
        JobError: If the task asks for 8 bits, but the optimizer has no such variant.
    """
    if not isinstance(spec, LanguageModelSpec):
        return named
    if spec.optimizer_bits == 8:
        if not _has_8_bit_variant(named):
            raise JobError(
                f"`task.optimizer_bits: 8` needs the optimizer {ADAMW}, with no arguments besides "
                f"{', '.join(ARGUMENTS_8_BITS)}. Change the optimizer, or remove the key."
            )
        return named.model_copy(update={"call": ADAMW_8_BITS})
    if named.call != ADAMW or named.kwargs.keys() & IMPLEMENTATION_KEYS:
        return named
    return named.model_copy(update={"kwargs": {**named.kwargs, "fused": True}})


def _has_8_bit_variant(named: CallableRef) -> bool:
    return named.call == ADAMW and named.kwargs.keys() <= {*ARGUMENTS_8_BITS}


def may_choose_8_bits(job: Job) -> bool:
    """Return whether a job lets its run store the optimizer's state in 8 bits if it must."""
    spec = job.task
    if not isinstance(spec, LanguageModelSpec) or spec.lora or job.optimizer is None:
        return False
    return spec.optimizer_bits == "auto" and _has_8_bit_variant(job.optimizer)


def with_optimizer_bits(job: Job, bits: int | str | None) -> Job:
    """Return the job of a language model with another `task.optimizer_bits`."""
    assert isinstance(job.task, LanguageModelSpec)
    return job.model_copy(update={"task": job.task.model_copy(update={"optimizer_bits": bits})})


def with_optimizer(work: Training, job: Job) -> Training:
    """Describe the optimizer of a job in the work whose memory is planned."""
    assert job.optimizer is not None
    chosen = chosen_optimizer(job.task, job.optimizer)
    if chosen.call == ADAMW_8_BITS:
        return replace(work, is_optimizer_fused=True, optimizer_bits=8)
    return replace(work, is_optimizer_fused=bool(chosen.kwargs.get("fused")), optimizer_bits=32)


def obstacle_to_8_bits() -> str:
    """Return the error message if bitsandbytes is not installed, and otherwise ""."""
    try:
        require_package("bitsandbytes", "an optimizer state in 8 bits")
    except JobError as error:
        return str(error)
    return ""
