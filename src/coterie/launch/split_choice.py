"""Decides whether a job trains a split model, and refuses keys that such a run cannot honour."""

from __future__ import annotations

from pathlib import Path

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.support import Restriction
from coterie.config.task_specs import TaskSpec
from coterie.errors import JobError
from coterie.machine.memory_limit import agent_memory_bytes
from coterie.machine.resources import visible_gpus
from coterie.machine.torch_import import import_torch
from coterie.model_split import Training
from coterie.runs import checkpoint

_KIND = "Split models"
SPLIT_RESTRICTIONS = (
    Restriction(
        "split/strategy",
        "`strategy`",
        "Their replicas sum their gradients in every step.",
        kind=_KIND,
        applies=lambda job: job.strategy != "auto",
    ),
    Restriction(
        "split/deterministic",
        "`deterministic`",
        "Their micro-batches depend on measured speeds, which changes the rounding.",
        kind=_KIND,
        applies=lambda job: job.deterministic,
    ),
    Restriction(
        "split/engine",
        "the Ray engine",
        "Their agents are local processes or machines that join.",
        "Start the run with `coterie up`.",
        kind=_KIND,
        applies=lambda job: job.engine.kind != "local",
    ),
    Restriction(
        "split/baselines",
        "`baselines`",
        "A baseline needs the whole model on each agent.",
        kind=_KIND,
        applies=lambda job: job.baselines,
    ),
    Restriction(
        "split/drill",
        "`drill`",
        "They do not inject failures.",
        "Remove it, and kill an agent's process instead.",
        kind=_KIND,
        applies=lambda job: job.drill,
    ),
    Restriction(
        "split/agents.spares",
        "`agents.spares`",
        "Any agent that the plan does not need already stands by.",
        "Raise `agents.local` instead.",
        kind=_KIND,
        applies=lambda job: job.agents.spares,
    ),
    Restriction(
        "split/agents.use_all",
        "`agents.use_all`",
        "The number of stages determines how many agents take part.",
        "Set `task.stages` instead.",
        kind=_KIND,
        applies=lambda job: job.agents.use_all,
    ),
    Restriction(
        "split/agents.key_minutes",
        "`agents.key_minutes`",
        "Their key is valid until the run ends.",
        kind=_KIND,
        applies=lambda job: job.agents.key_minutes,
    ),
)


def is_split(job: Job, checkpoint_folder: Path | None = None) -> bool:
    """Return whether a job's agents hold shards, because it asks for that or lacks the memory.

    Raises:
        JobError: If the job needs shards, but has a key that they do not support.
    """
    spec = job.task
    if not (isinstance(spec, LanguageModelSpec) or (isinstance(spec, TaskSpec) and spec.blocks)):
        if checkpoint_folder is not None and checkpoint.is_sharded(checkpoint_folder):
            raise JobError(
                "This checkpoint belongs to a split model. Keep `task.blocks` to resume it, which "
                "also works with one agent."
            )
        return False
    problems = [row.message() for row in SPLIT_RESTRICTIONS if row.applies and row.applies(job)]
    has_shards = checkpoint_folder is not None and checkpoint.is_sharded(checkpoint_folder)
    if isinstance(spec, LanguageModelSpec) and not (spec.stages or spec.bits or has_shards):
        if job.agents.memory is None:
            return not problems and _exceeds_free_memory(job, spec)
        if _fits_whole(job, spec):
            return False
    if problems:
        raise JobError(problems[0])
    _check_task(spec, _num_local(job) + job.agents.remote)
    return True


def _check_task(spec: LanguageModelSpec | TaskSpec, num_agents: int) -> None:
    if spec.stages and spec.stages > num_agents:
        raise JobError(
            f"{spec.stages} stages need {spec.stages} agents, but the job has {num_agents}. Raise "
            "--agents or `agents.remote`, or use fewer stages."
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
        if job.agents.local == 0 or _fits_whole(job, spec):
            return False
        from coterie.shards.check import check_architecture
        from coterie.shards.weights import ModelSource

        check_architecture(ModelSource.of(spec, job.root))
    except JobError:  # The estimate is cautious, so the whole model may still fit.
        return False
    return True


def _fits_whole(job: Job, spec: LanguageModelSpec) -> bool:
    import_torch()
    from coterie.planner.split.memory import fits_whole
    from coterie.shards.size import model_size
    from coterie.shards.weights import ModelSource
    from coterie.tasks.language_model.task import max_length

    length = max_length(spec, job.root)
    work = Training(job.batch * length, length, job.batch, trains_all=spec.lora is None)
    limit_bytes = job.agents.memory
    if limit_bytes is None or job.agents.local != 0:
        limit_bytes = agent_memory_bytes(limit_bytes, _num_local(job))
    return fits_whole(model_size(ModelSource.of(spec, job.root), spec.lora), work, limit_bytes)
