"""Estimates whether one agent has the memory to train a whole language model."""

from __future__ import annotations

from dataclasses import replace

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError, format_size
from coterie.machine.limits.resources import memory_available_bytes
from coterie.model_split import ModelSize, Training
from coterie.training.optimizer_choice import obstacle_to_8_bits, with_optimizer


def can_train_whole(job: Job, memory_bytes: int, gpu_bits: int = 0) -> bool:
    """Return whether a job's language model fits into this memory. No weights are read.

    `gpu_bits` are those in which the GPU with that memory computes by default, or 0 for a CPU.
    """
    from coterie.split.planning.memory import fits_whole, saving_bytes

    size, work = _size_and_work(job)
    if gpu_bits and saving_bytes(size, work) > memory_available_bytes():
        return False  # Shards are saved one tensor at a time.
    return fits_whole(size, work, memory_bytes, gpu_bits, job.agents.num_requested != 1)


def needs_8_bits(job: Job, memory_bytes: int, gpu_bits: int) -> bool:
    """Return whether a GPU lacks the memory for a job's whole model with a state in 32 bits."""
    from coterie.split.planning.memory import fits_whole

    has_peers = job.agents.num_requested != 1
    return gpu_bits > 0 and not fits_whole(*_size_and_work(job), memory_bytes, gpu_bits, has_peers)


def least_whole_bytes(job: Job) -> int:
    """Return the memory that a job's whole language model needs on the most frugal device."""
    from coterie.split.planning.memory import whole_bytes

    size, work = _size_and_work(job)
    return int(min(whole_bytes(size, work, gpu_bits) for gpu_bits in (0, 16)))


def _size_and_work(job: Job) -> tuple[ModelSize, Training]:
    from coterie.data.pretrained.weights import ModelSource
    from coterie.llm.models.size import model_size
    from coterie.tasks.fine_tuning import max_length

    spec = job.task
    assert isinstance(spec, LanguageModelSpec)
    length = min(spec.planned_tokens, max_length(spec, job.root))
    size = model_size(ModelSource.of(spec, job.root), spec.lora)
    work = Training(job.batch * length, length, job.batch, trains_all=spec.lora is None)
    return size, with_optimizer(replace(work, compute_bits=spec.compute_bits), job)


def check_memory_limit(job: Job, limit_bytes: int | None) -> None:
    """Raise JobError if an agent cannot fit a whole language model into its limit."""
    if not isinstance(job.task, LanguageModelSpec):
        return
    if job.task.optimizer_bits == 8 and (obstacle := obstacle_to_8_bits()):
        raise JobError(obstacle)
    if limit_bytes is None:
        return
    from coterie.machine.compute.precision import default_gpu_bits
    from coterie.machine.compute.torch_device import best_device

    if not can_train_whole(job, limit_bytes, default_gpu_bits(best_device())):
        limit = format_size(limit_bytes, "GB").replace(" ", "")
        raise JobError(
            f"Every agent of this run holds all of {job.task.model}, which does not fit into "
            f"{limit}. Raise this agent's --memory, or start the run with --memory {limit} so "
            "that it splits the model."
        )
