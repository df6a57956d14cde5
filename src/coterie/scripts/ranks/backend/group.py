"""Coterie's backend for `torch.distributed`: PyTorch's interface on encrypted connections."""

# PyTorch's stubs declare overloads that differ between its releases.
# mypy: disable-error-code="override, assignment"

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from concurrent.futures import wait
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import Work

from coterie.machine.dependencies.torch_internals import PrivateGroupMethods, hide_from_compiler
from coterie.scripts.ranks.backend.choice import COTERIE
from coterie.scripts.ranks.backend.reductions import Reduction, sum_sparse
from coterie.scripts.ranks.backend.session import Session
from coterie.scripts.ranks.backend.staging import Staging

BARRIER_TAG = -(1 << 40)  # outside the range of a script's tags

Tensors = Sequence[Tensor]
Rows = Sequence[tuple[Tensor, Tensors]]  # pairs of this rank's vector and one vector for each rank


class CoterieGroup(PrivateGroupMethods, dist.ProcessGroup):
    """Checks and stages the arguments of each operation, and starts it in a session."""

    def __init__(self, session: Session, store: Any) -> None:
        dist.ProcessGroup.__init__(self, session.rank, session.size)  # type: ignore[call-arg]
        self._session = session
        self._collectives = session.collectives
        self._store = store
        self._rank, self._size = session.rank, session.size
        self._name = ""

    def allreduce(self, tensors: Tensors | Tensor, opts: Any = None, op: Any = None) -> Work:
        """Reduce a tensor in place on all ranks."""
        tensor = _only(tensors)
        opts = opts if op is None else op
        if not tensor.is_sparse:
            return self.allreduce_coalesced([tensor], opts)
        if Reduction(opts, self._size).name != "SUM":
            raise RuntimeError("Sparse tensors can only be summed. Use ReduceOp.SUM.")
        staging = self._session.stage()
        copy = staging.update_sparse(tensor)
        call = f"all_reduce({copy.dtype}{list(copy.shape)}, sparse_dim={copy.sparse_dim()})"
        return self._session.start(
            call, staging, lambda: sum_sparse(self._collectives, call, copy), opts
        )

    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduce several tensors in place on all ranks."""
        staging = self._session.stage()
        reduction = Reduction(opts, self._size)
        vectors = [staging.update(each, reduction.dtype_for(each)) for each in tensors]
        call = _describe("all_reduce", tensors, reduction.name)

        def run() -> None:
            for dtype in dict.fromkeys(each.dtype for each in vectors):
                parts = [each for each in vectors if each.dtype == dtype]
                total = reduction.scaled(torch.cat(parts) if parts[1:] else parts[0], in_place=True)
                self._collectives.all_reduce(call, total, reduction.combine)
                reduction.finish(total)
                if parts[1:]:
                    torch.split_with_sizes_copy(total, [*map(len, parts)], out=parts)

        return self._session.start(call, staging, run, opts)

    def reduce(self, tensors: Tensors, opts: Any) -> Work:
        """Reduce a tensor in place on the root."""
        tensor = _only(tensors)
        root = self._checked(opts.rootRank)
        staging = self._session.stage()
        reduction = Reduction(opts, self._size)
        is_root = root == self._rank
        vector = staging.update(tensor, reduction.dtype_for(tensor))
        call = _describe("reduce", [tensor], reduction.name, f"dst={root}")

        def run() -> None:
            own = reduction.scaled(vector, in_place=is_root)
            self._collectives.reduce(call, own, root, reduction.combine)
            if is_root:
                reduction.finish(vector)

        return self._session.start(call, staging, run, opts)

    def broadcast(self, tensors: Tensors | Tensor, opts: Any = None, root: int = 0) -> Work:
        """Overwrite a tensor with that of the root, which `opts` may also give as a number."""
        root = self._checked(root if opts is None else getattr(opts, "rootRank", opts))
        staging = self._session.stage()
        tensor = _only(tensors)
        vector = staging.read(tensor) if root == self._rank else staging.write(tensor)
        staging.outputs = [tensor]
        call = _describe("broadcast", [vector], f"src={root}")
        return self._session.start(
            call, staging, lambda: self._collectives.broadcast(call, vector, root), opts
        )

    def allgather(self, outputs: Any, inputs: Tensors | Tensor, opts: Any = None) -> Work:
        """Gather the tensors of all ranks into a list."""
        if isinstance(inputs, Tensor):
            outputs = [outputs]
            inputs = [inputs]
        staging = self._session.stage()
        rows = [
            (staging.read(tensor), [staging.write(each) for each in row])
            for row, tensor in zip(outputs, inputs, strict=True)
        ]
        return self._all_gather(staging, rows, opts)

    def allgather_coalesced(
        self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None
    ) -> Work:
        """Gather several tensors, of which `outputs[j]` receives those of rank j."""
        return self.allgather([*zip(*outputs, strict=True)], inputs, opts)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Work:
        """Gather the tensors of all ranks into one tensor."""
        return self.all_gather_single_coalesced([output], [tensor], opts)

    def all_gather_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> Work:
        """Gather each input into its output."""
        staging = self._session.stage()
        rows = [
            (staging.read(tensor), self._split(staging.write(output)))
            for output, tensor in zip(outputs, inputs, strict=True)
        ]
        return self._all_gather(staging, rows, opts)

    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None) -> Work:
        """Reduce a list of tensors, of which rank j receives number j."""
        staging = self._session.stage()
        dtype = Reduction(opts, self._size).dtype_for
        rows = [
            (staging.write(output, dtype(output)), [staging.read(t, dtype(t)) for t in row])
            for output, row in zip(outputs, inputs, strict=True)
        ]
        return self._reduce_scatter(staging, rows, opts)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Work:
        """Reduce a tensor, of which each rank receives an equal part."""
        return self.reduce_scatter_single_coalesced([output], [tensor], opts)

    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> Work:
        """Reduce each input, and keep this rank's part in its output."""
        staging = self._session.stage()
        dtype = Reduction(opts, self._size).dtype_for
        rows = [
            (staging.write(output, dtype(output)), self._split(staging.read(each, dtype(each))))
            for output, each in zip(outputs, inputs, strict=True)
        ]
        return self._reduce_scatter(staging, rows, opts)

    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> Work:
        """Gather the tensors of all ranks on the root."""
        staging = self._session.stage()
        root = self._checked(opts.rootRank)
        incoming = self._by_rank([*map(staging.write, outputs[0])]) if root == self._rank else {}
        outgoing = {root: staging.read(_only(inputs))}
        return self._all_to_all(f"gather(dst={root})", staging, incoming, outgoing, opts)

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Work:
        """Send one of the root's tensors to each rank."""
        staging = self._session.stage()
        root = self._checked(opts.rootRank)
        outgoing = self._by_rank([*map(staging.read, inputs[0])]) if root == self._rank else {}
        incoming = {root: staging.write(_only(outputs))}
        return self._all_to_all(f"scatter(src={root})", staging, incoming, outgoing, opts)

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        """Send `inputs[j]` to rank j, and fill `outputs[j]` from it."""
        staging = self._session.stage()
        incoming = self._by_rank([*map(staging.write, outputs)])
        outgoing = self._by_rank([*map(staging.read, inputs)])
        return self._all_to_all("all_to_all()", staging, incoming, outgoing, opts)

    def all_to_all_single(
        self,
        output: Tensor,
        tensor: Tensor,
        output_splits: Sequence[int],
        input_splits: Sequence[int],
        opts: Any = None,
    ) -> Work:
        """Exchange the rows of a tensor. Without split sizes, the parts are equal."""

        def split(vector: Tensor, shape: torch.Size, splits: Sequence[int]) -> dict[int, Tensor]:
            sizes = [num_rows * math.prod(shape[1:]) for num_rows in splits]
            return self._by_rank(vector.split_with_sizes(sizes) if sizes else self._split(vector))

        staging = self._session.stage()
        incoming = split(staging.write(output), output.shape, output_splits)
        outgoing = split(staging.read(tensor), tensor.shape, input_splits)
        return self._all_to_all("all_to_all()", staging, incoming, outgoing, opts)

    # Earlier releases of PyTorch use these names.
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    def barrier(self, opts: Any = None) -> Work:
        """Wait for all ranks."""
        call = "barrier()"
        return self._session.start(
            call, self._session.stage(), lambda: self._collectives.agree(call), opts
        )

    def monitored_barrier(
        self, timeout: timedelta | None = None, wait_all_ranks: bool = False
    ) -> None:
        """Wait for all ranks. After the time-out, rank 0 names all that are missing."""
        session = self._session
        nothing = torch.empty(0, dtype=torch.uint8, device="cpu")
        if self._rank:
            session.send(0, nothing, BARRIER_TAG).wait()
        else:
            calls = [session.mailbox.receive(j, nothing, BARRIER_TAG) for j in range(1, self._size)]
            wait(calls, timeout.total_seconds() if timeout else session.timeout_s)
            if missing := [j for j, c in enumerate(calls, 1) if not c.done() or c.exception()]:
                error = TimeoutError(f"the ranks {missing} did not arrive")
                raise session.fail("monitored_barrier()", error)
        self.barrier().wait()

    def send(self, tensors: Tensors, peer: int, tag: int = 0) -> Work:
        """Send a tensor to one rank."""
        return self._session.send(self._other(peer), _only(tensors), tag)

    def recv(self, tensors: Tensors, peer: int, tag: int = 0) -> Work:
        """Receive a tensor from one rank."""
        return self._session.receive(self._other(peer), _only(tensors), tag)

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        """Receive a tensor from any rank."""
        return self._session.receive(None, _only(tensors), tag)

    def start_coalescing(self) -> None:
        """Begin a batch of operations."""
        self._session.recorded = []

    def end_coalescing(self) -> Work | None:
        """Wait for the batch of operations."""
        works = self._session.recorded or []
        self._session.recorded = None
        for work in works:
            work.wait()
        return works[-1] if works else None

    def set_timeout(self, timeout: timedelta) -> None:
        """Set how long later operations wait for a silent rank."""
        self._session.timeout_s = timeout.total_seconds()

    def shutdown(self) -> None:
        """Finish the operations in progress, and disconnect."""
        self._session.close()

    def abort(self) -> None:
        """Disconnect, which fails the operations in progress."""
        self._session.close(aborts=True)

    def get_group_store(self) -> Any:
        """Return the store in which the ranks met."""
        return self._store

    def getBackendName(self) -> str:
        """Return the true name, because DDP would look for a native backend behind "gloo"."""
        return COTERIE

    def getGroupName(self) -> str:
        """Return the name by which functional collectives find the group."""
        return self._name

    def setGroupName(self, name: str) -> None:
        """Store the name, which PyTorch would keep in a native backend."""
        self._name = name

    def _all_gather(self, staging: Staging, rows: Rows, opts: Any) -> Work:
        call = _describe("all_gather", self._parts_of(rows))

        def run() -> None:
            for vector, parts in rows:
                self._collectives.all_gather(call, parts, vector)

        return self._session.start(call, staging, run, opts)

    def _reduce_scatter(self, staging: Staging, rows: Rows, opts: Any) -> Work:
        reduction = Reduction(opts, self._size)
        call = _describe("reduce_scatter", self._parts_of(rows), reduction.name)

        def run() -> None:
            for output, parts in rows:
                scaled = [reduction.scaled(part) for part in parts]
                self._collectives.reduce_scatter(call, output, scaled, reduction.combine)
                reduction.finish(output)

        return self._session.start(call, staging, run, opts)

    def _all_to_all(
        self,
        name: str,
        staging: Staging,
        outputs: Mapping[int, Tensor],
        inputs: Mapping[int, Tensor],
        opts: Any,
    ) -> Work:
        call = f"{name} of {_common_dtype([*inputs.values(), *outputs.values()])}"

        def run() -> None:
            overwritten = {each.untyped_storage().data_ptr() for each in outputs.values()}
            safe = {
                rank: each.clone() if each.untyped_storage().data_ptr() in overwritten else each
                for rank, each in inputs.items()
            }
            self._collectives.all_to_all(call, outputs, safe)

        return self._session.start(call, staging, run, opts)

    def _parts_of(self, rows: Rows) -> list[Tensor]:
        """Return the parts of all rows, and check that each vector fits this rank's part."""
        for vector, parts in rows:
            _common_dtype([vector, *parts])
            if (expected := self._by_rank(parts)[self._rank].numel()) != vector.numel():
                raise RuntimeError(
                    f"The tensor has {vector.numel()} values, but this rank's part of the "
                    f"collective has {expected}. Give them the same size."
                )
        return [part for _, parts in rows for part in parts]

    def _split(self, vector: Tensor) -> Tensors:
        if vector.numel() % self._size:
            raise RuntimeError(
                f"{vector.numel()} values cannot be divided among {self._size} ranks. Pad the "
                "tensor."
            )
        return vector.tensor_split(self._size)

    def _by_rank(self, parts: Tensors) -> dict[int, Tensor]:
        if len(parts) != self._size:
            raise RuntimeError(
                f"There are {len(parts)} tensors for {self._size} ranks. Pass one for each rank."
            )
        return dict(enumerate(parts))

    def _checked(self, rank: int) -> int:
        if not 0 <= rank < self._size:
            raise RuntimeError(f"The group has no rank {rank}. Use 0 to {self._size - 1}.")
        return rank

    def _other(self, rank: int) -> int:
        if rank == self._rank:
            raise RuntimeError("A rank cannot send to itself. Copy the tensor instead.")
        return self._checked(rank)


hide_from_compiler(CoterieGroup, PrivateGroupMethods)


def _only(tensors: Tensors | Tensor) -> Tensor:
    if isinstance(tensors, Tensor):
        return tensors
    if len(tensors) != 1:
        raise RuntimeError(f"The operation got {len(tensors)} tensors. Pass exactly one.")
    return tensors[0]


def _common_dtype(tensors: Tensors) -> torch.dtype:
    if len(dtypes := {each.dtype for each in tensors}) > 1:
        raise RuntimeError(f"The tensors have the dtypes {dtypes}. Convert them to one dtype.")
    return dtypes.pop()


def _describe(name: str, tensors: Tensors, *details: str) -> str:
    sizes = (f"{each.dtype}[{each.numel()}]".removeprefix("torch.") for each in tensors)
    return f"{name}({', '.join([*sizes, *details])})"
