"""Puts together the outputs of a call whose rows the agents have divided.

Every agent computes the same loss from the whole outputs, and its backward pass reaches only its
own rows. A step applies the mean of the agents' gradients, weighted by their shares. The gradient
of an agent's rows is therefore divided by its share. Whatever all agents compute alike, such as a
penalty on the weights or a call that is not divided, needs no such factor.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import Tensor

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
        """The shape in which each output is sent. A loss comes with its weight."""
        shapes: list[tuple[int, ...]] = []
        for leaf, role in zip(self.leaves, self.roles, strict=True):
            if role is Role.ROWS:
                shapes.append((len(leaf) // self.rows.num_given * self.num_rows, *leaf.shape[1:]))
            else:
                shapes.append((2 if role is Role.LOSS else 0,))
        return shapes

    @property
    def dtype(self) -> torch.dtype:
        """The type of the sent values, which holds integers exactly."""
        sent = (
            leaf for leaf, role in zip(self.leaves, self.roles, strict=True) if role.has_samples
        )
        is_narrow = all(each.is_floating_point() and each.element_size() <= 4 for each in sent)
        return torch.float32 if is_narrow else torch.float64

    @property
    def num_bytes(self) -> int:
        """The size of the sent values."""
        return sum(torch.Size(shape).numel() for shape in self.shapes) * self.dtype.itemsize

    def gather(
        self,
        sum_over_agents: Callable[[Tensor], Tensor],
        share: float,
        on_backward: Callable[[], None],
    ) -> list[Any]:
        """Return the outputs of the whole call, with None for each withheld one."""
        shapes = self.shapes
        sizes = [torch.Size(shape).numel() for shape in shapes]
        sent_N = torch.zeros(sum(sizes), dtype=self.dtype)
        places = [
            each.view(shape) for each, shape in zip(torch.split(sent_N, sizes), shapes, strict=True)
        ]
        weights = [*map(self._write, self.leaves, self.roles, places)]
        totals = torch.split(sum_over_agents(sent_N), sizes)
        factor = 1 / share if self.rows.num else 0.0
        gathered: list[Any] = []
        for leaf, role, total, shape, weight in zip(
            self.leaves, self.roles, totals, shapes, weights, strict=True
        ):
            if role is Role.ROWS:
                route = _Route(factor, on_backward, self._own_slice(leaf))
                gathered.append(_whole(leaf, total.view(shape), route))
            elif role is Role.LOSS:
                divisor = total[1] if loss_weight(leaf) is not None else torch.ones(())
                route = _Route(weight and factor * weight / float(divisor), on_backward)
                gathered.append(_whole(leaf, total[0] / divisor, route))
            else:
                gathered.append(leaf if role is Role.PLAIN else None)
        return gathered

    def _own_slice(self, leaf: Tensor) -> slice:
        per_row = len(leaf) // self.rows.num_given
        return slice(self.rows.start * per_row, self.rows.stop * per_row)

    def _write(self, leaf: Any, role: Role, place: Tensor) -> float:
        """Write an output to its place among zeros, and return its weight if it is a loss."""
        if role is Role.ROWS:
            own = place[self._own_slice(leaf)]
            own.copy_(leaf.detach()[: len(own)])
        if role is not Role.LOSS or not self.rows.num:
            return 0.0
        count = loss_weight(leaf)
        weight = (1.0 if count is None else count) / self.rows.num_copies
        if weight:  # The mean over no targets is NaN.
            place.copy_(torch.tensor([weight * float(leaf.detach()), weight], dtype=place.dtype))
        return weight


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
        return whole.to(own, copy=True)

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
