"""Scores responses with a teacher, whose stages may be on any agents."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.concurrency import run_all
from coterie.cluster.workers.connected import RemoteAgent, StageFailed, Workers
from coterie.cluster.workers.weights import provide_weights
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.loading import load_tokenizer
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.errors import JobError, TrainingError
from coterie.llm.models.model import load_base_tokenizer
from coterie.llm.post_training.samples import Sample
from coterie.llm.quantization.quantized import check_bits, check_readable, quantization_of
from coterie.llm.training.start_adapter import StartAdapter
from coterie.model_split import ModelSize, PlannedStage
from coterie.split.planning.roles import TEACHER_TOKENS
from coterie.split.post_training.role_assignments import POLL_S, RoleAssignments
from coterie.split.post_training.task import IS_TEACHER, score_samples
from coterie.split.shards.causal_lm import stored_names
from coterie.split.shards.split_size import split_size
from coterie.split.shards.traits import traits_of
from coterie.split.training.calls import RemoteStage
from coterie.split.training.language_model import provide_adapter
from coterie.split.training.learner import MAX_LOSSES_IN_A_ROW
from coterie.split.training.step import Pipelines
from coterie.tasks.fine_tuning import max_length
from coterie.types import Layout

SERVICE = "teach"


@dataclass(frozen=True)
class TeacherModel:
    """A teacher that fits its student."""

    source: ModelSource
    size: ModelSize
    adapter: StartAdapter | None = None

    @classmethod
    def of(cls, spec: LanguageModelSpec, root: str | Path, length: int) -> TeacherModel:
        """Describe a job's teacher without reading weights. It has to read `length` tokens.

        Raises:
            JobError: If the teacher is unfit.
        """
        assert spec.distillation is not None
        name = spec.distillation.teacher
        own = teacher_spec(spec).model_copy(update={"max_length": length})
        source = ModelSource.of(own, root)
        tokenizer = load_tokenizer(source.name, source.commit, spec.trust_remote_code)
        check_vocabulary(name, tokenizer, load_base_tokenizer(spec, root))
        if (context := max_length(own, root)) < length:
            raise JobError(
                f"The teacher reads at most {context} tokens. Pass --max-length {context}."
            )
        check_readable(name, quantization_of(source.config), "split")
        check_bits(name, quantization_of(source.config), spec.distillation.teacher_bits)
        adapter = StartAdapter.of(own, root)
        return cls(source, split_size(source, adapter.lora if adapter else None), adapter)


def teacher_spec(spec: LanguageModelSpec) -> LanguageModelSpec:
    """Describe a job's teacher as the model from which another job would start."""
    assert spec.distillation is not None
    return LanguageModelSpec(
        model=spec.distillation.teacher,
        revision=spec.distillation.teacher_revision,
        adapter=spec.distillation.teacher_adapter,
        train=spec.train,
        trust_remote_code=spec.trust_remote_code,
    )


def check_vocabulary(name: str, teacher: Any, student: Any) -> None:
    """Raise JobError unless the teacher's tokenizer has all of the student's tokens."""
    if different := student.get_vocab().items() - teacher.get_vocab().items():
        text, token = min(different, key=lambda item: item[1])
        raise JobError(
            f"The teacher {name} has another vocabulary than the model, whose token {token} is "
            f"{text!r}. Choose a teacher of the same family, or fine-tune on the teacher's texts."
        )


class Teacher:
    """Loads the teacher where the roles place it, and hides the loss of its agents."""

    def __init__(
        self, model: TeacherModel, workers: Workers, assignments: RoleAssignments, layout: Layout
    ) -> None:
        self._model = model
        self._workers = workers
        self._assignments = assignments
        self._layout = layout
        self._lock = asyncio.Lock()
        self._version = 0
        self._pipelines: Pipelines | None = None
        self._holders: set[RemoteAgent] = set()

    async def score(self, samples: Sequence[Sample], **options: int) -> list[dict[str, Tensor]]:
        """Return the `logprobs` and the `tokens` that are most likely at each label."""
        shares = traits_of(self._model.source).can_share
        has_failed = False
        async with self._lock:
            for _ in range(MAX_LOSSES_IN_A_ROW):
                try:
                    pipelines = await self._load()
                    if not samples:
                        return []
                    return await score_samples(
                        pipelines, samples, TEACHER_TOKENS, shares, **options
                    )
                except CallLost:
                    await asyncio.sleep(POLL_S)
                except StageFailed as failure:
                    agent = self._workers.agents.get(failure.name)
                    if has_failed or (agent and agent.is_local):
                        raise TrainingError(
                            f"The teacher failed on {failure}"
                            + " Pass --teacher-bits 4, or add a machine." * failure.is_out_of_memory
                        ) from None
                    has_failed = True
                    self._workers.set_aside(failure)
                self._pipelines = None
        raise TrainingError(
            f"The teacher's agents were lost {MAX_LOSSES_IN_A_ROW} times in a row. If they run out "
            "of memory, lower --memory or --teacher-bits."
        )

    async def _load(self) -> Pipelines:
        planned = (await self._assignments.roles()).teachers
        agents = self._workers.usable()
        places = [(agents[each.agent], each.shard) for each in planned]
        loaded = self._pipelines.stages if self._pipelines else ()
        if self._pipelines and places == [(each.agent, each.planned.shard) for each in loaded]:
            return self._pipelines
        self._pipelines, self._version = None, self._version + 1
        stages = [RemoteStage(agents[e.agent], self._version, e, service=SERVICE) for e in planned]
        earlier, self._holders = self._holders, {each.agent for each in stages}
        for agent in earlier - self._holders:
            self._workers.send_soon(agent.call(f"{SERVICE}.unload"))
        await run_all(self._load_stage(each, each.planned) for each in stages)
        self._pipelines = Pipelines([stages], [1.0], False, self._workers.routes)
        return self._pipelines

    async def _load_stage(self, stage: RemoteStage, planned: PlannedStage) -> None:
        source = self._model.source
        weights = await asyncio.to_thread(open_weights, source)
        await provide_weights(
            stage.agent, source, stored_names(source, planned.shard, weights.index)
        )
        model = {IS_TEACHER: True, "source": source.to_json()}
        model |= await provide_adapter(stage.agent, self._model.adapter)
        values = {
            "description": {"model": model, "shard": asdict(planned.shard), "bits": planned.bits},
            "names": self._layout.names,
            "shapes": self._layout.shapes,
            "will_restore": True,  # An unchanged shard is kept.
            "optimizer_bits": 32,  # A teacher trains nothing, so it needs no 8-bit kernels.
            "recomputes": False,
            "has_spare_memory": True,
            "target_bytes": 0,
        }
        await stage.call("load", values)
