"""Pipeline parallelism: one batch passes through stages on different agents.

Micro-batches follow the 1F1B schedule (one forward, one backward) and may differ in size and shape,
which a header announces. Only waiting happens in other threads: the caller's thread computes, so
that no gradient is written after a batch was aborted.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_group import Work
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.data.peer_tensors import bytes_of
from coterie.cluster.transport.data.process_group import await_work
from coterie.cluster.transport.data.stage_passes import StagePasses
from coterie.errors import Aborted, JobError
from coterie.model_split import max_in_flight

HEADER_LENGTH = 128  # integers that announce the tensors for the next stage
DTYPES = (
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.int32,
    torch.uint8,
    torch.bool,
)

LossFunction = Callable[[Any, Any], Tensor]
WaitContext = Callable[[], AbstractContextManager[None]]  # entered while a stage waits for others


class PipelineTransport:
    """The pipeline of one worker group, interruptible by an urgent message.

    `while_waiting` is entered while the stage waits for others.

    >>> from coterie.cluster.transport.control.channel import Inbox
    >>> transport = PipelineTransport(links := PeerLinks("127.0.0.1"), Inbox())
    >>> ones = torch.ones(2, 1)
    >>> transport.compute_gradients(nn.Linear(1, 1), ones, ones, nn.MSELoss(), 2)
    Traceback (most recent call last):
    coterie.errors.Aborted: there is no pipeline
    >>> links.close()
    """

    def __init__(
        self, links: PeerLinks, inbox: Inbox, while_waiting: WaitContext = nullcontext
    ) -> None:
        self._links = links
        self._inbox = inbox
        self._while_waiting = while_waiting
        self._channel: PeerChannel | None = None  # of all agents, whose pipelines may change
        self._group: PeerChannel | None = None
        self._group_version: int | None = None
        self.waited_s = 0.0  # for other stages, in the last batch

    def form(
        self,
        group_version: int,
        worker_group: tuple[str, ...],
        me: str,
        contacts: Mapping[str, str],
    ) -> None:
        """Build the pipeline, with the agents' order as the order of stages, without waiting.

        `contacts` holds all agents of the membership.
        """
        if self._channel is None or group_version != self._group_version:
            self.leave()
            self._channel = PeerChannel(self._links, f"pipelines {group_version}", contacts, me)
            self._group_version = group_version
        self._group = self._channel.among([*map(list(contacts).index, worker_group)])

    def compute_gradients(
        self, stage: nn.Module, inputs: Any, targets: Any, loss: LossFunction, micro_batches: int
    ) -> float | None:
        """Compute the gradient of a batch's mean loss in this stage's parameters.

        The first stage passes `inputs` and the last one `targets`, as nested tensors with samples
        along the first axis. The other stages pass None. A batch smaller than `micro_batches` is
        split into single samples. The schedule is 1F1B with a flush after each batch (Narayanan et
        al. 2021).

        Returns:
            The loss on the last stage, and None on the others.

        Raises:
            Aborted: If a stage is lost. The pipeline must then be formed again.
        """
        if self._group is None:
            raise Aborted("there is no pipeline")
        link = _StageLink(self._group, self._inbox, self._while_waiting)
        try:
            return _StageBatch(link, stage, loss, inputs, targets).run(micro_batches)
        except BaseException:
            self.leave()  # tensors on their way must not reach the next batch
            raise
        finally:
            self.waited_s = link.waited_s

    def leave(self) -> None:
        """Release the pipeline, which aborts the peers that are waiting for this agent."""
        group, self._group = self._group, None
        if group is not None:
            group.close()


def schedule_1f1b(index: int, num_stages: int, num_micro: int) -> list[tuple[bool, int]]:
    """Return a stage's forward (True) and backward (False) passes, each with its micro-batch.

    The order is fixed in advance, because a stage can wait for only one neighbour at a time.

    >>> schedule_1f1b(0, 2, 2)
    [(True, 0), (True, 1), (False, 0), (False, 1)]
    >>> schedule_1f1b(1, 2, 2)
    [(True, 0), (False, 0), (True, 1), (False, 1)]
    """
    num_warmup = min(max_in_flight(num_stages - 1 - index, num_spare=0) - 1, num_micro)
    passes = [(True, number) for number in range(num_warmup)]
    for number in range(num_micro):
        if num_warmup + number < num_micro:
            passes.append((True, num_warmup + number))
        passes.append((False, number))
    return passes


class _StageBatch:
    """The work of one stage on one batch."""

    def __init__(
        self, link: _StageLink, stage: nn.Module, loss: LossFunction, inputs: Any, targets: Any
    ) -> None:
        self._link = link
        self._stage = stage
        self._loss = loss
        self._inputs = inputs
        self._targets = targets
        self._num_micro = 0
        self._passes = StagePasses()
        self._loss_parts: list[float] = []

    def run(self, micro_batches: int) -> float | None:
        self._stage.zero_grad(set_to_none=True)
        if self._link.is_first:
            self._num_micro = min(micro_batches, _size(self._inputs))
        self._forward(0)  # its header announces the number of micro-batches to later stages
        passes = schedule_1f1b(self._link.index, self._link.size, self._num_micro)
        for is_forward, number in passes[1:]:
            (self._forward if is_forward else self._backward)(number)
        self._link.flush()
        return math.fsum(self._loss_parts) if self._link.is_last else None

    def _forward(self, number: int) -> None:
        received: list[Tensor] = []
        if not self._link.is_first:
            self._num_micro, received = self._link.receive_inputs(_device(self._stage))
        outputs = self._passes.forward(number, partial(self._compute, number), received)
        if not self._link.is_last:
            self._link.send_outputs(self._num_micro, outputs)

    def _compute(self, number: int, *received: Tensor) -> Any:
        inputs = [_part(self._inputs, number, self._num_micro)] if self._link.is_first else received
        outputs = self._stage(*inputs)
        return self._loss_part(outputs, number) if self._link.is_last else outputs

    def _loss_part(self, predictions: Any, number: int) -> Tensor:
        """Return a micro-batch's contribution to the mean loss over the batch."""
        targets = _part(self._targets, number, self._num_micro)
        loss_part = self._loss(predictions, targets) * (_size(targets) / _size(self._targets))
        self._loss_parts.append(float(loss_part.detach()))
        return loss_part

    def _backward(self, number: int) -> None:
        outputs = self._passes.differentiable_outputs(number)
        gradients = None if self._link.is_last else self._link.receive_gradients(outputs)
        for gradient in self._passes.backward(number, gradients):
            self._link.send(self._link.index - 1, gradient)


class _StageLink:
    """Exchanges tensors with the neighbouring stages. Sending never waits, to avoid deadlocks."""

    def __init__(self, group: PeerChannel, inbox: Inbox, while_waiting: WaitContext) -> None:
        self._group = group
        self._inbox = inbox
        self._while_waiting = while_waiting
        self.index = group.rank
        self.size = group.size
        self.is_first, self.is_last = self.index == 0, self.index == self.size - 1
        self._in_flight: list[Work] = []
        self.waited_s = 0.0

    def send_outputs(self, num_micro: int, values: Sequence[Tensor]) -> None:
        """Send outputs to the next stage."""
        header = [num_micro, len(values)]
        for value in values:
            if not isinstance(value, Tensor) or value.dtype not in DTYPES:
                kind = getattr(value, "dtype", type(value).__name__)
                raise JobError(
                    f"A value of type {kind} cannot be sent between stages. Cut the model "
                    "elsewhere."
                )
            header += [DTYPES.index(value.dtype), value.requires_grad, value.dim(), *value.shape]
        if len(header) > HEADER_LENGTH:
            raise JobError(
                f"Too many tensors pass between two stages: the shapes of {len(values)} tensors "
                f"take {len(header)} numbers, and the limit is {HEADER_LENGTH}. Cut the model "
                "elsewhere."
            )
        self.send(self.index + 1, torch.tensor(header + [0] * (HEADER_LENGTH - len(header))))
        for value in values:
            self.send(self.index + 1, value)

    def receive_inputs(self, device: torch.device) -> tuple[int, list[Tensor]]:
        """Receive the number of micro-batches and the outputs of the previous stage."""
        num_micro, values, needs_grad = self._wait(self._receive_announced)
        moved = [value.to(device) for value in values]
        return num_micro, [
            v.requires_grad_(needed) for v, needed in zip(moved, needs_grad, strict=True)
        ]

    def receive_gradients(self, outputs: Sequence[Tensor]) -> list[Tensor]:
        """Receive the gradients of outputs that were sent, each on its output's device."""
        peer = self.index + 1
        buffers = self._wait(
            lambda: [self._receive(peer, like.shape, like.dtype) for like in outputs]
        )
        return [buffer.to(output.device) for buffer, output in zip(buffers, outputs, strict=True)]

    def _receive_announced(self) -> tuple[int, list[Tensor], list[bool]]:
        peer = self.index - 1
        num_micro, num_values, *header = self._receive(peer, [HEADER_LENGTH], torch.int64).tolist()
        values = []
        needs_grad = []
        for _ in range(num_values):
            (kind, needed, num_dims), header = header[:3], header[3:]
            shape = header[:num_dims]
            header = header[num_dims:]
            values.append(self._receive(peer, shape, DTYPES[kind]))
            needs_grad.append(bool(needed))
        return num_micro, values, needs_grad

    def _receive(self, peer: int, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        buffer = torch.empty(shape, dtype=dtype, device="cpu")
        await_work(self._group.receive(peer, bytes_of(buffer)), self._inbox)
        return buffer

    def send(self, peer: int, value: Tensor) -> None:
        """Start sending a tensor. `flush` waits until it has left."""
        self._in_flight.append(self._group.send(peer, bytes_of(value.detach().cpu().contiguous())))

    def flush(self) -> None:
        """Wait until everything has left."""
        sent, self._in_flight = self._in_flight, []
        for work in sent:
            self._wait(partial(await_work, work, self._inbox))

    def _wait(self, call: Callable[[], Any]) -> Any:
        began_s = time.perf_counter()
        try:
            with self._while_waiting():
                return call()
        finally:
            self.waited_s += time.perf_counter() - began_s


def _size(data: Any) -> int:
    """Return the number of samples in nested tensors."""
    match data:
        case Tensor() if data.dim() and len(data):
            return len(data)
        case Mapping() if data:
            return _size(next(iter(data.values())))
        case tuple() | list() if data:
            return _size(data[0])
    raise JobError(
        "A pipeline needs tensors with samples along their first axis, but got a "
        f"{type(data).__name__} without any. Pass inputs to the first stage and targets to the "
        "last."
    )


def _part(data: Any, number: int, num_parts: int) -> Any:
    """Return one of `num_parts` nearly equal parts of nested tensors, the larger ones first."""
    match data:
        case Tensor():
            return data.tensor_split(num_parts)[number]
        case Mapping():
            return {key: _part(value, number, num_parts) for key, value in data.items()}
        case tuple() if hasattr(data, "_fields"):
            return type(data)(*(_part(value, number, num_parts) for value in data))
        case tuple() | list():
            return type(data)(_part(value, number, num_parts) for value in data)
    raise JobError(
        "A pipeline's batches may contain only tensors, but one contains a "
        f"{type(data).__name__}. Convert it in `collate`."
    )


def _device(stage: nn.Module) -> torch.device:
    return next((p.device for p in stage.parameters()), torch.device("cpu"))
