"""Decides whether a job trains a split model, and refuses keys that such a run cannot honour."""

from __future__ import annotations

from pathlib import Path

from coterie.config.engine import LOCAL
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.support import unsupported
from coterie.config.task_specs import TaskSpec
from coterie.errors import JobError
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.compute.memory_limit import agent_memory_bytes
from coterie.machine.dependencies.torch_import import import_torch
from coterie.runs.checkpoints import checkpoint
from coterie.split.run.whole_model import can_train_whole, needs_8_bits
from coterie.training.optimizer_choice import with_optimizer_bits


def is_split(job: Job, checkpoint_folder: Path | None = None) -> bool:
    """Return whether a job's agents hold shards, because it asks for that or lacks the memory.

    Post-training always runs on stages, even with a single one.

    Raises:
        JobError: If the job needs shards, but has a key that they do not support, or if it
            needs none and its batch is too small for its agents.
    """
    if not job.can_be_split:
        if checkpoint_folder is not None and checkpoint.is_sharded(checkpoint_folder):
            raise JobError(
                "This checkpoint belongs to a split model. Keep `task.blocks` to resume it, which "
                "also works with one agent."
            )
        return False
    spec = job.task
    assert isinstance(spec, LanguageModelSpec | TaskSpec)
    problems = _unsupported_keys(job)
    has_shards = checkpoint_folder is not None and checkpoint.is_sharded(checkpoint_folder)
    if isinstance(spec, LanguageModelSpec) and not (
        spec.stages or spec.bits or spec.objective or has_shards
    ):
        if job.agents.memory is None:
            needs_shards = not problems and _exceeds_free_memory(job, spec)
        else:
            needs_shards = not _fits_whole(job)
        if not needs_shards:
            job.check_batch_per_agent()
            return False
    if problems:
        raise JobError(unsupported(problems[0]))
    _check_task(job, spec)
    if job.share_data is False and (job.agents.remote or not _has_agents_here(job)):
        if isinstance(spec, LanguageModelSpec) and spec.objective:
            raise JobError(
                "In DPO, GRPO and distillation, agents receive their samples from this machine, "
                "but `share_data` is off. Pass --share-data, or train on this machine alone."
            )
        raise JobError(
            "The agents of a split model receive their batches from this machine, but `share_data` "
            "is off. Pass --share-data, or train a model that needs no split."
        )
    return True


def is_whole_in_8_bits(job: Job) -> bool:
    """Return whether the agents here need a state in 8 bits, and then train the whole model."""
    spec = job.task
    assert isinstance(spec, LanguageModelSpec)
    if spec.stages or spec.bits or spec.objective or not _has_agents_here(job):
        return False
    try:
        is_needed = needs_8_bits(job, *_agent_memory(job))
    except JobError:  # The model's size is not known.
        return False
    return is_needed and not is_split(with_optimizer_bits(job, 8))


def _has_agents_here(job: Job) -> bool:
    return job.agents.local != 0 and (job.engine.kind == "local" or job.engine.address == LOCAL)


def _unsupported_keys(job: Job) -> list[str]:
    settings = {
        "split/deterministic": job.deterministic,
        "split/strategy": job.strategy != "auto",
        "split/baselines": job.baselines,
        "split/agents.spares": job.agents.spares,
        "split/agents.use_all": job.agents.use_all,
    }
    return [key for key, is_set in settings.items() if is_set]


def _check_task(job: Job, spec: LanguageModelSpec | TaskSpec) -> None:
    num_agents = _num_local(job) + job.agents.remote
    is_counted = job.engine.kind == "local" or job.agents.local != "auto"
    if is_counted and spec.stages and spec.stages > num_agents:
        raise JobError(
            f"{spec.stages} stages need {spec.stages} agents, but the job has {num_agents}. Raise "
            "--agents or `agents.remote`, or use fewer stages."
        )
    teaching = spec.distillation if isinstance(spec, LanguageModelSpec) else None
    if is_counted and teaching and (teaching.teacher_stages or 0) > num_agents:
        raise JobError(
            f"The teacher's {teaching.teacher_stages} stages need as many agents, but the job has "
            f"{num_agents}. Raise --agents or `agents.remote`, or use fewer stages."
        )
    if isinstance(spec, LanguageModelSpec) and spec.lora is None and spec.bits not in (None, 32):
        raise JobError(
            f"Only frozen weights can be stored in {spec.bits} bits, but this job trains all "
            "weights. Remove --bits or `task.bits`, or train a LoRA adapter."
        )


def _num_local(job: Job) -> int:
    return max(1, len(visible_gpus())) if job.agents.local == "auto" else job.agents.local


def _exceeds_free_memory(job: Job, spec: LanguageModelSpec) -> bool:
    """Return whether a job without a memory limit needs shards, and its model supports them."""
    try:
        if not _has_agents_here(job) or _fits_whole(job):
            return False
        from coterie.data.pretrained.weights import ModelSource
        from coterie.split.shards.check import check_architecture

        check_architecture(ModelSource.of(spec, job.root))
    except JobError:  # The estimate is cautious, so the whole model may still fit.
        return False
    return True


def _fits_whole(job: Job) -> bool:
    return can_train_whole(job, *_agent_memory(job))


def _agent_memory(job: Job) -> tuple[int, int]:
    """Return the bytes of an agent's memory, and the bits in which its GPU computes, or 0."""
    import_torch()
    limit_bytes = job.agents.memory
    if limit_bytes is None or _has_agents_here(job):
        limit_bytes = agent_memory_bytes(limit_bytes, _num_local(job))
    # Asking the GPU would start its driver here. Nearly all GPUs compute in 16 bits.
    return limit_bytes, 16 if visible_gpus() and _has_agents_here(job) else 0
