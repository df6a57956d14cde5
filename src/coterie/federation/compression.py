"""Compression of the updates that guests upload, and of the models that they download.

Only parameters are compressed. Running statistics have the scale of the data, so they follow as
float32. The size of a payload depends only on the model and the job, and is checked before anything
is decoded. Shape suffixes: N shared values, P the parameters among them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.config.job import Job
from coterie.config.support import unsupported
from coterie.errors import StrategyError, TrainingError
from coterie.federation.messages import Refusal
from coterie.federation.shared_values import SharedLayout, from_bytes, to_bytes
from coterie.sync import Reduce
from coterie.sync.codecs import ChunkTopK, Codec, ErrorFeedback, Fp16, Int8, Pack, Sketch, TopK
from coterie.sync.codecs.base import without_feedback
from coterie.sync.parser import parse
from coterie.types import BYTES_PER_VALUE, StepContext

# Blocks are short, because neighbouring parameters can differ in scale by orders of magnitude.
DOWNLOAD_CODECS: dict[str, Codec] = {"fp16": Fp16(), "int8": Int8(block=64)}


@dataclass(frozen=True)
class Compression:
    """Converts vectors of shared values to payloads and back. Without a pack, they are float32."""

    layout: SharedLayout
    pack: Pack | None = None

    @classmethod
    def of_uploads(cls, job: Job, layout: SharedLayout) -> Compression:
        """Return the compression that the job's strategy names, or raise StrategyError."""
        assert job.federation is not None
        if job.strategy == "auto":
            return cls(layout)
        strategy = parse(job.strategy)
        pack = strategy.pack
        if strategy.transforms not in ((pack, Reduce()), (Reduce(),)):
            raise StrategyError(unsupported("federation/strategy", job.strategy))
        if isinstance(pack, ErrorFeedback) and job.privacy and job.privacy.protects_guests:
            raise StrategyError(unsupported("guest-privacy/feedback", job.strategy))
        is_sparse = isinstance(without_feedback(pack), TopK | ChunkTopK)
        if is_sparse and job.federation.rule not in ("mean", "fltrust"):
            raise StrategyError(unsupported("federation/sparse", job.federation.rule))
        return cls(layout, pack)

    @classmethod
    def of_downloads(cls, job: Job, layout: SharedLayout) -> Compression:
        """Return the compression that `federation.download` names."""
        assert job.federation is not None
        return cls(layout, DOWNLOAD_CODECS.get(job.federation.download))

    @property
    def num_bytes(self) -> int:
        """The exact size of a payload."""
        if self.pack is None:
            return BYTES_PER_VALUE * self.layout.size
        num_statistics = self.layout.size - self.layout.num_parameters
        return self.pack.num_bytes(self.layout.parameters) + BYTES_PER_VALUE * num_statistics

    def encode(
        self, values_N: Tensor, round_number: int, feedback: Any = None
    ) -> tuple[bytes, Any]:
        """Return the payload, and the next state of error feedback, or None if there is none.

        `feedback` is the state from the guest's last update that counted. No codec can represent
        values that are not finite, so their payload is empty, which the server refuses.
        """
        if self.pack is None:
            return to_bytes(values_N), None
        values_P, statistics = values_N.tensor_split([self.layout.num_parameters])
        try:
            packet, memory = self._pack(values_P, feedback, StepContext(round_number))
        except TrainingError:
            return b"", feedback
        has_feedback = isinstance(self.pack, ErrorFeedback)
        return packet + to_bytes(statistics), memory if has_feedback else None

    def decode(self, payload: bytes, round_number: int) -> Tensor:
        """Return the values in an untrusted payload, or raise Refusal. They may not be finite."""
        codec = without_feedback(self.pack)
        if codec is not None and not payload:
            raise Refusal("values", "finite values", "NaN or infinity")
        if len(payload) != self.num_bytes:
            expected = f"{self.num_bytes:,} bytes of {codec or 'float32'}"
            raise Refusal("values", expected, f"{len(payload):,}")
        if codec is None:
            return from_bytes(payload)
        end = codec.num_bytes(self.layout.parameters)
        try:
            values_P = self._unpack(payload[:end], StepContext(round_number))
        except TrainingError as error:
            raise Refusal("values", f"a valid packet of {codec}", error) from None
        return torch.cat([values_P, from_bytes(payload[end:])])

    def _pack(self, values_P: Tensor, memory: Any, ctx: StepContext) -> tuple[bytes, Any]:
        pack = self.pack
        codec = without_feedback(self.pack)
        assert pack is not None
        memory = pack.init(self.layout.parameters, values_P) if memory is None else memory
        if not isinstance(codec, Sketch):
            packet, memory = pack.update(values_P, memory, ctx)
            return packet.numpy().tobytes(), memory
        residual_P, memory = memory if isinstance(pack, ErrorFeedback) else (0.0, memory)
        wanted_P = values_P + residual_P
        parts = []

        def record(part: Tensor) -> Tensor:
            parts.append(to_bytes(part))
            return part

        sent_P, memory = self._run_sketch(codec, wanted_P, memory, ctx, record)
        return b"".join(parts), (wanted_P - sent_P, memory)

    def _unpack(self, packet: bytes, ctx: StepContext) -> Tensor:
        codec = without_feedback(self.pack)
        zeros_P = torch.zeros(self.layout.num_parameters)
        if isinstance(codec, Codec):
            return codec.decode(torch.from_numpy(np.frombuffer(packet, "u1").copy()), zeros_P, ctx)
        assert isinstance(codec, Sketch)
        rest = from_bytes(packet)

        def replay(own_part: Tensor) -> Tensor:
            nonlocal rest
            part, rest = rest.tensor_split([len(own_part)])
            return part

        memory = codec.init(self.layout.parameters, zeros_P)
        return self._run_sketch(codec, zeros_P, memory, ctx, replay)[0]

    def _run_sketch(
        self,
        sketch: Sketch,
        values_P: Tensor,
        memory: Any,
        ctx: StepContext,
        all_reduce: Callable[[Tensor], Tensor],
    ) -> tuple[Tensor, Any]:
        """Run a sketch as a group of two, in which the server contributes zeros.

        The guest's terms are then the sums, so the server can replay them without a round trip.
        """
        steps: Any = sketch.synchronize(values_P, 1.0, memory, self.layout.parameters, ctx)
        try:
            request = next(steps)
            while True:
                request = steps.send(all_reduce(request.vector_N))
        except StopIteration as end:
            result: tuple[Tensor, Any] = end.value
            return result
