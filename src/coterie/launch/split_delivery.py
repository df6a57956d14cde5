"""Compares a model that was trained on stages with the whole one that its run delivers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.machine.compute.torch_device import best_device, free_bytes
from coterie.runs.checkpoints.stored_weights import LATEST
from coterie.serving.loading.delivery import (
    LOADING_COPIES,
    NUM_SAMPLES,
    Probe,
    checking,
    compare,
    held_out_batch,
    short_texts,
)
from coterie.serving.loading.source import Source
from coterie.split.training.step import Pipelines
from coterie.split.training.task import SplitTask, StageBatch
from coterie.tasks.supervised import Supervised
from coterie.types import Batch


@dataclass(frozen=True)
class StageOutputs:
    """What the stages have computed for a probe at the end of training."""

    probe: Probe
    outputs: Sequence[Tensor]

    @classmethod
    async def measure(
        cls, job: Job, task: SplitTask, stages: Pipelines, max_tokens: int
    ) -> StageOutputs | None:
        """Pass a few held-out samples through the stages, unless the test set is a stream."""
        spec = job.task
        if not isinstance(spec, LanguageModelSpec):
            return await cls._of_own_model(task.data, stages, max_tokens)
        if not spec.objective:
            texts = short_texts(task.data.examples.validation[:NUM_SAMPLES])
            batches = [_batch(each, example_lengths=[len(each) - 1]) for each in texts]
            return cls(Probe.of_texts(texts), [torch.tensor(await stages.evaluate(batches))])
        texts = short_texts(task.data.held_out_examples(NUM_SAMPLES))
        scores = await stages.score([*map(_batch, texts)], {"uses_adapter": True})
        loss = -torch.cat([each["logprobs"] for each in scores]).mean()
        return cls(Probe.of_texts(texts, spec.temperature), [loss])

    @classmethod
    async def _of_own_model(
        cls, task: Supervised, stages: Pipelines, max_tokens: int
    ) -> StageOutputs | None:
        """Compare the loss, because a whole model may skip the padding that stages compute."""
        if (data := held_out_batch(task)) is None:
            return None
        inputs, targets = data
        predictions = torch.cat(await stages.predict(torch.split(inputs, max_tokens)))
        loss = task.judge(predictions, targets, torch.device("cpu"))
        batch = Batch(data, len(inputs))
        return cls(Probe(lambda module: [task.loss(module, batch)], is_loss=True), [loss.detach()])

    def check(self, job: Job, task: SplitTask, run: Path) -> None:
        """Open the run's last checkpoint if the whole model fits here, and compare it."""
        from coterie.serving.loading.load import load_trained

        with checking():
            room_bytes = min(free_bytes(best_device()), free_bytes("cpu"))
            room_bytes = min(room_bytes, job.agents.memory or room_bytes)
            if LOADING_COPIES * task.size.params * torch.float32.itemsize <= room_bytes:
                source = Source.find(run)
                load = partial(load_trained, source, LATEST, is_checking=True)
                compare(source, self.probe, self.outputs, lambda: load().module)


def _batch(tokens_T: Tensor, **arguments: object) -> StageBatch:
    positions = torch.arange(len(tokens_T) - 1)
    return StageBatch(tokens_T[:-1], positions, positions, tokens_T[1:], len(positions), arguments)
