"""Puts together the outputs of a call whose rows the agents have divided.

Every agent computes the same loss from the whole outputs, and its backward pass reaches only its
own rows. A step applies the mean of the agents' gradients, weighted by their shares. The gradient
of an agent's rows is therefore divided by its share. Whatever all agents compute alike, such as a
penalty on the weights or a call that is not divided, needs no such factor.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import Tensor

from coterie.machine.compute.host_copies import copy_from_host
from coterie.scripts.user_loop.calls.rows import OwnRows
from coterie.scripts.user_loop.losses.autograd_graph import StandardLoss

MAX_SPARE_BYTES = 2**20  # of an output that is gathered although the model returns its own loss


class Role(enum.Enum):
    """How an output of a call depends on the rows of its arguments."""

    PLAIN = enum.auto()  # not at all
    ROWS = enum.auto()  # It has the same number of rows for each of them.
    LOSS = enum.auto()  # It is a standard loss of all of them.
    WITHHELD = enum.auto()  # in a way that is not worth gathering

    @property
    def has_samples(self) -> bool:
        return self in (Role.ROWS, Role.LOSS)


def loss_weight(loss: Tensor) -> float | None:
    """Return what a standard loss is a mean of, or None if it is a sum."""
    standard = StandardLoss.of(loss)
    assert standard is not None
    if standard.is_sum:
        return None
    total = standard.total_weight
    return standard.target.numel() if total is None else total


def _use(self: Withheld, *_: object, **__: object) -> NoReturn:
    self.on_use()


class Withheld:
    """Stands for an output that is too large to gather, such as the logits of a language model."""

    def __init__(self, on_use: Callable[[], NoReturn]) -> None:
        self.on_use = on_use

    __getitem__ = __len__ = __neg__ = __lt__ = __gt__ = __matmul__ = _use
    __add__ = __sub__ = __mul__ = __truediv__ = __radd__ = __rsub__ = __rmul__ = _use

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(Tensor, name):
            raise AttributeError(name)
        self.on_use()

    @classmethod
    def __torch_function__(cls, _: Any, __: Any, args: Any = (), kwargs: Any = None) -> NoReturn:
        given = [*args, *(kwargs or {}).values()]
        given += [each for some in given if isinstance(some, list | tuple) for each in some]
        next(each for each in given if isinstance(each, Withheld)).on_use()

    def detach(self) -> Withheld:
        """Return this object, so that a loop may keep an output that it never reads."""
        return self


@dataclass(frozen=True)
class OwnOutputs:
    """The outputs of an agent's part of a call."""

    leaves: Sequence[Any]
    roles: Sequence[Role]
    rows: OwnRows
    num_rows: int  # of the whole call

    @classmethod
    def of(
        cls, leaves: Sequence[Any], roles: Sequence[Role], rows: OwnRows, num_rows: int
    ) -> OwnOutputs | None:
        """Return the outputs, or None if they do not have the roles that a trial has found."""
        if len(leaves) != len(roles):
            return None
        found = []
        for leaf, role in zip(leaves, roles, strict=True):
            if role.has_samples and not isinstance(leaf, Tensor):
                return None
            if role is Role.LOSS and not StandardLoss.of(leaf):
                return None
            if role is Role.ROWS and (not leaf.dim() or len(leaf) % rows.num_given):
                return None
            is_large = role is Role.ROWS and (
                leaf.nbytes // rows.num_given * num_rows > MAX_SPARE_BYTES
            )
            found.append(Role.WITHHELD if is_large and Role.LOSS in roles else role)
        return cls(leaves, found, rows, num_rows)

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of the whole call's outputs that have rows."""
        return [
            (len(leaf) // self.rows.num_given * self.num_rows, *leaf.shape[1:])
            for leaf, role in zip(self.leaves, self.roles, strict=True)
            if role is Role.ROWS
        ]

    @property
    def num_bytes(self) -> int:
        """The size of the whole call's outputs that have rows."""
        pairs = zip(self.leaves, self.roles, strict=True)
        own_bytes: int = sum(leaf.nbytes for leaf, role in pairs if role is Role.ROWS)
        return own_bytes // self.rows.num_given * self.num_rows

    def to_send(self) -> dict[int, Tensor]:
        """Return this agent's rows of each output, or a weighted loss and its weight."""
        sent = {}
        for at, (leaf, role) in enumerate(zip(self.leaves, self.roles, strict=True)):
            if role is Role.ROWS:
                sent[at] = leaf.detach()[: len(leaf) // self.rows.num_given * self.rows.num]
            elif role is Role.LOSS:
                weight = self._weight(leaf)
                # The mean over no targets is NaN.
                total = weight * float(leaf.detach()) if weight else 0.0
                sent[at] = torch.tensor([total, weight], dtype=torch.float64, device="cpu")
        return sent

    def gather(
        self, sent: Sequence[Mapping[int, Tensor]], share: float, on_backward: Callable[[], None]
    ) -> list[Any]:
        """Return the outputs of the whole call, with None for each withheld one.

        `sent` holds what all agents have sent, in the order of their rows.
        """
        factor = 1 / share if self.rows.num else 0.0
        gathered: list[Any] = []
        for at, (leaf, role) in enumerate(zip(self.leaves, self.roles, strict=True)):
            if role is Role.ROWS:
                per_row = len(leaf) // self.rows.num_given
                own = slice(self.rows.start * per_row, self.rows.stop * per_row)
                whole = torch.cat([each[at].to(leaf.dtype) for each in sent])
                gathered.append(_whole(leaf, whole, _Route(factor, on_backward, own)))
            elif role is Role.LOSS:
                total, total_weight = torch.stack([each[at] for each in sent]).sum(0)
                divisor = total_weight if loss_weight(leaf) is not None else total.new_ones(())
                weight = self._weight(leaf)
                route = _Route(weight and factor * weight / float(divisor), on_backward)
                gathered.append(_whole(leaf, total / divisor, route))
            else:
                gathered.append(leaf if role is Role.PLAIN else None)
        return gathered

    def _weight(self, loss: Tensor) -> float:
        """Return how much this agent's loss counts in that of the whole call."""
        if not self.rows.num:
            return 0.0
        count = loss_weight(loss)
        return (1.0 if count is None else count) / self.rows.num_copies


@dataclass(frozen=True)
class _Route:
    """The way of a gradient from a whole output to an agent's own."""

    factor: float
    on_backward: Callable[[], None]
    rows: slice | None = None


def _whole(own: Tensor, whole: Tensor, route: _Route) -> Tensor:
    result: Tensor = _Gathered.apply(own, whole, route)  # type: ignore[no-untyped-call]
    return result


class _Gathered(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, own: Tensor, whole: Tensor, route: _Route) -> Tensor:
        ctx.route = route
        ctx.own_shape = own.shape
        result = torch.empty_like(whole, dtype=own.dtype, device=own.device)
        copy_from_host(result, whole.to(own.dtype))  # `to` would wait for the device.
        return result

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        route = ctx.route
        route.on_backward()
        own = gradient.new_zeros(ctx.own_shape)  # Copies and filler get no gradient.
        if route.rows is not None:
            part = gradient[route.rows]
            own[: len(part)] = part * route.factor
        elif route.factor:
            own += gradient * route.factor
        return own, None, None
