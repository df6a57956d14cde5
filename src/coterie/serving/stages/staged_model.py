"""A served model whose stages answer one after another, each for a part of the batch at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from coterie.data.arrays import TensorSpec
from coterie.serving.model import Arrays, Batching
from coterie.serving.rows import batch_axes, fit_outputs, join_outputs
from coterie.serving.stages.tensors import pack_tensors, unpack_tensors
from coterie.serving.torch_model import TorchModel, as_array

Ask = Callable[[Sequence[Any]], Awaitable[Sequence[Any]]]


@dataclass(frozen=True)
class StagedModel:
    """Prepares inputs here, and asks the stages; `outline` has no weights."""

    name: str
    outline: TorchModel
    stages: tuple[Ask, ...]
    loop: asyncio.AbstractEventLoop  # in which the stages are asked

    @property
    def version(self) -> str:
        """The step of the weights."""
        return self.outline.version

    @property
    def inputs(self) -> tuple[TensorSpec, ...]:
        """What people send."""
        return self.outline.inputs

    @property
    def outputs(self) -> tuple[TensorSpec, ...]:
        """What they get."""
        return self.outline.outputs

    @property
    def class_names(self) -> tuple[str, ...]:
        """The names of the classes that the first output scores."""
        return self.outline.class_names

    @property
    def logits(self) -> frozenset[str]:
        """The outputs whose softmax is the probabilities of classes."""
        return self.outline.logits

    @property
    def batching(self) -> Batching:
        """Whether requests can share a batch, and whether a batch can be divided."""
        return self.outline.batching

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """The outputs for a batch; while a stage has one part of it, another has the next."""
        data = self.outline.preprocessing.prepare(inputs)
        parts = data.tensor_split(1 if self.batching.obstacle else min(len(self.stages), len(data)))
        asked = asyncio.run_coroutine_threadsafe(self._answer_all(parts), self.loop)
        answers = []
        for part, frames in zip(parts, asked.result(), strict=True):
            outputs = {name: as_array(each) for name, each in unpack_tensors(frames).items()}
            answers.append(fit_outputs(outputs, self.outputs, len(part)))
        return join_outputs(answers, batch_axes(self))

    async def _answer_all(self, parts: Sequence[Any]) -> list[Sequence[Any]]:
        return await asyncio.gather(*(self._answer(pack_tensors({"0": part})) for part in parts))

    async def _answer(self, frames: Sequence[Any]) -> Sequence[Any]:
        for ask in self.stages:
            frames = await ask(frames)
        return frames
