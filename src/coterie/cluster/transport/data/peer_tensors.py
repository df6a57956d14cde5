"""Moves vectors over a channel in slices, so that they can be reduced while they arrive.

Tensors are contiguous vectors in main memory. The shape suffix N stands for their values.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future

import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack, to_dlpack  # type: ignore[attr-defined]

from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_link import LOCAL_WINDOW_BYTES
from coterie.cluster.transport.data.peer_socket import MAX_CHUNK_BYTES
from coterie.cluster.transport.data.peer_streams import MAX_WINDOW_BYTES

Combine = Callable[[Tensor, Tensor], object]  # updates the first tensor with the second

SLICE_BYTES = MAX_CHUNK_BYTES  # Within a machine, a slice then arrives without another copy.
SERIAL_NUMEL = 1 << 15  # For more values, torch starts threads that would compete with training.


def bytes_of(tensor: Tensor) -> memoryview:
    """Return the memory of a contiguous tensor, without copying it."""
    # A tensor with at most one element counts as contiguous whatever its strides are.
    flat = tensor.detach().as_strided((tensor.numel(),), (1,))
    # Calling `numpy` on the tensor itself would forbid resizing its storage, which FSDP does.
    return from_dlpack(to_dlpack(flat.view(torch.uint8))).numpy().data


def slices_of(memory: memoryview) -> list[memoryview]:
    """Return the messages in which a vector travels. An empty vector needs none."""
    return [memory[start : start + SLICE_BYTES] for start in range(0, len(memory), SLICE_BYTES)]


def as_vector(memory: memoryview, dtype: torch.dtype) -> Tensor:
    """Return a tensor that shares this memory, or a copy if its values are not aligned."""
    vector_N = torch.frombuffer(memory, dtype=dtype)
    if vector_N.data_ptr() % dtype.itemsize:
        return torch.frombuffer(bytearray(memory), dtype=dtype)
    return vector_N


def receive_slices(
    channel: PeerChannel, sources: Sequence[int], sizes: Sequence[int]
) -> Iterator[list[memoryview]]:
    """Yield for each size one message from each source. Only a few are requested in advance."""
    hosts = channel.hosts if len(sizes) > 1 else []
    is_local = all(hosts[rank] == hosts[channel.rank] for rank in sources if hosts)
    ahead_bytes = LOCAL_WINDOW_BYTES if is_local else MAX_WINDOW_BYTES
    num_ahead = max(2, ahead_bytes // (SLICE_BYTES * max(1, len(sources))))
    requested = deque[list[Future[memoryview]]]()
    for number in range(len(sizes)):
        for size in sizes[number + len(requested) : number + num_ahead]:
            requested.append([channel.receive(source, size) for source in sources])
        channel.wait(requested[0])
        yield [each.result() for each in requested.popleft()]


def combine_serially(combine: Combine, total_N: Tensor, part_N: Tensor) -> None:
    """Update a vector with another one, in this thread only."""
    if total_N.numel() <= SERIAL_NUMEL or torch.get_num_threads() == 1:
        combine(total_N, part_N)
        return
    for start in range(0, total_N.numel(), SERIAL_NUMEL):
        combine(total_N[start : start + SERIAL_NUMEL], part_N[start : start + SERIAL_NUMEL])
