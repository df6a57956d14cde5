"""Which transforms form a strategy. Each error says what was expected, found, and what to write."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeVar

from coterie.errors import StrategyError
from coterie.sync.async_server import Push
from coterie.sync.codecs import Codec, Pack, Sketch
from coterie.sync.codecs.base import without_feedback
from coterie.sync.exchange import Exchange, Reduce
from coterie.sync.groups import WorkerGrouping
from coterie.sync.outer_optimizers import DelayedNesterov, OuterOptimizer
from coterie.sync.privacy import Noise
from coterie.sync.transforms import (
    Discount,
    Every,
    LocalTransform,
    Only,
    Prox,
    Transform,
    output_norm_bound,
)

GRAMMAR = "local* map* pack? exchange map*"
Transforms = tuple[Transform, ...]
P = TypeVar("P", bound=Transform)


class Conflict(NamedTuple):
    """Transforms that cannot be combined: whether they are present, what to expect and to write."""

    is_present: bool
    expected: str
    advice: str


def format_chain(transforms: Sequence[object]) -> str:
    """The expression of a chain.

    >>> format_chain(["Every(8)", "Reduce()"])
    'chain(Every(8), Reduce())'
    """
    return f"chain({', '.join(map(str, transforms))})"


def check(transforms: Transforms) -> None:
    """Raise StrategyError unless the transforms form a strategy; the most helpful error first."""
    for transform in transforms:
        if not isinstance(transform, Transform):
            raise StrategyError(
                f"expected transforms in a chain, found {transform!r} in "
                f"{format_chain(transforms)}; write for example chain(Reduce())"
            )
    _check_exchange(transforms)
    _check_order(transforms)
    _check_local(transforms)
    _check_outer(transforms)
    for conflict in _conflicts(transforms):
        if conflict.is_present:
            raise StrategyError(
                f"expected {conflict.expected}, found {format_chain(transforms)}; {conflict.advice}"
            )


def _check_exchange(transforms: Transforms) -> None:
    num = sum(isinstance(transform, Exchange) for transform in transforms)
    if num == 0:
        raise StrategyError(
            f"expected one exchange, found none in {format_chain(transforms)}, so members would "
            "never synchronise; add Reduce()"
        )
    if num > 1:
        raise StrategyError(
            f"expected one exchange, found {num} in {format_chain(transforms)}; keep one of them"
        )


def _check_order(transforms: Transforms) -> None:
    exchange_index = next(i for i, each in enumerate(transforms) if isinstance(each, Exchange))
    for index, transform in enumerate(transforms):
        complaint = _position_complaint(transform, index, exchange_index)
        if complaint is not None:
            raise StrategyError(
                f"expected {GRAMMAR}, found {transform} {complaint}, in {format_chain(transforms)}"
            )


def _position_complaint(transform: Transform, index: int, exchange_index: int) -> str | None:
    """What is wrong with the position of a transform, and where to put it; None if it is right."""
    if isinstance(transform, Exchange):
        return None
    if isinstance(transform, LocalTransform):
        return "after the exchange; put it first" if index > exchange_index else None
    if isinstance(transform, Pack):
        is_next_to_exchange = index == exchange_index - 1
        advice = "away from the exchange; put one codec just before it, after all other transforms"
        return None if is_next_to_exchange else advice
    side = "before" if index < exchange_index else "after"
    if transform.allowed_side not in (side, "either"):
        return f"{side} the exchange; put it {transform.allowed_side} the exchange"
    return None


def _check_local(transforms: Transforms) -> None:
    """Local transforms stand first, `Every` before the others, and each once."""
    local_transforms = [each for each in transforms if isinstance(each, LocalTransform)]
    if tuple(local_transforms) != transforms[: len(local_transforms)]:
        raise StrategyError(
            f"expected {GRAMMAR}, found {local_transforms[-1]} away from the start, in "
            f"{format_chain(transforms)}; put it first"
        )
    if local_transforms and not isinstance(local_transforms[0], Every):
        raise StrategyError(
            f"expected Every(...) before {local_transforms[0]}, which applies to local steps, "
            f"found none in {format_chain(transforms)}; "
            f"did you mean {format_chain(['Every(8)', *transforms])}?"
        )
    if len({_family(transform) for transform in local_transforms}) < len(local_transforms):
        raise StrategyError(
            f"expected each local transform only once, found "
            f"{', '.join(map(repr, local_transforms))} in {format_chain(transforms)}; "
            "keep one of each"
        )


def _family(transform: Transform) -> type[Transform]:
    families: tuple[type[Transform], ...] = (Every, WorkerGrouping)
    return next((family for family in families if isinstance(transform, family)), type(transform))


def _check_outer(transforms: Transforms) -> None:
    has_local_steps = _find(transforms, Every) is not None
    outer_optimizers = [each for each in transforms if isinstance(each, OuterOptimizer)]
    if has_local_steps and not outer_optimizers:
        raise StrategyError(
            f"expected an outer optimizer after local steps, found none in "
            f"{format_chain(transforms)}, so no update would be applied; "
            f"did you mean {format_chain([*transforms, 'Outer(1.0)'])}?"
        )
    if outer_optimizers and not has_local_steps:
        without_outer = [each for each in transforms if not isinstance(each, OuterOptimizer)]
        raise StrategyError(
            f"expected Every(...) with an outer optimizer, found none in "
            f"{format_chain(transforms)}, so two optimizers would step on one gradient; did you "
            f"mean {format_chain(['Every(8)', *transforms])}, or {format_chain(without_outer)}?"
        )
    if len(outer_optimizers) > 1:
        raise StrategyError(
            f"expected one outer optimizer, found {len(outer_optimizers)} in "
            f"{format_chain(transforms)}; keep one"
        )


def _conflicts(transforms: Transforms) -> Iterator[Conflict]:
    exchange = next(transform for transform in transforms if isinstance(transform, Exchange))
    yield from _exchange_conflicts(transforms, exchange)
    yield from _pack_conflicts(transforms, exchange)
    yield from _local_steps_conflicts(transforms, exchange)
    yield from _merge_conflicts(transforms) if exchange.merges_fragments else ()
    yield from _noise_conflicts(transforms, exchange)


def _exchange_conflicts(transforms: Transforms, exchange: Exchange) -> Iterator[Conflict]:
    has_local_steps, is_push = _find(transforms, Every) is not None, isinstance(exchange, Push)
    yield Conflict(
        not exchange.has_consensus and not has_local_steps,
        f"local steps with {exchange}: members with different parameters cannot average gradients",
        "put Every(1) first and Outer(1.0) last",
    )
    yield Conflict(
        is_push and not has_local_steps, f"local steps before {exchange}", "put Every(8) first"
    )
    yield Conflict(
        _find(transforms, Discount) is not None and not is_push,
        "Push() with Discount, since no other exchange has stale updates",
        "leave out Discount(...)",
    )


def _pack_conflicts(transforms: Transforms, exchange: Exchange) -> Iterator[Conflict]:
    pack = _find(transforms, Pack)  # type: ignore[type-abstract]
    codec = without_feedback(pack)
    yield Conflict(
        pack is not None and not exchange.has_consensus,
        f"no codec with {exchange}, whose members send their parameters: what a codec loses of "
        "these is never corrected",
        f"leave out {pack}, or write Reduce() for the exchange",
    )
    yield Conflict(
        isinstance(codec, Sketch)
        and not (exchange.linear and exchange.transport == "peer-to-peer"),
        f"the peer-to-peer mean of Reduce() with {pack}, which is computed by all-reduces",
        "write Reduce() for the exchange",
    )
    yield Conflict(
        isinstance(codec, Codec)
        and not codec.divisible
        and exchange.coordinatewise
        and not exchange.linear,
        f"a codec that keeps every value with {exchange}, since sparse updates leave zeros in most "
        "columns",
        f"write Reduce(), or another codec than {codec}",
    )


def _local_steps_conflicts(transforms: Transforms, exchange: Exchange) -> Iterator[Conflict]:
    local_steps, grouping = _find(transforms, Every), _find(transforms, WorkerGrouping)
    is_p2p_consensus = exchange.transport == "peer-to-peer" and exchange.has_consensus
    is_streaming = local_steps is not None and (
        local_steps.fragments > 1 or local_steps.overlap > 0
    )
    yield Conflict(
        is_streaming and not (is_p2p_consensus or exchange.merges_fragments),
        "fragments and overlap with a peer-to-peer exchange that gives all members one result",
        "write Reduce() or Merge() for the exchange, or leave them out",
    )
    yield Conflict(
        is_streaming and (grouping is not None or _find(transforms, Only) is not None),
        "fragments and overlap without worker groups and without Only",
        "leave out one or the other",
    )
    yield Conflict(
        grouping is not None and not is_p2p_consensus,
        "worker groups with a peer-to-peer exchange that gives all members one result",
        f"write Reduce() for the exchange, or leave out {grouping}",
    )
    yield Conflict(
        grouping is not None and _find(transforms, Prox) is not None,
        "Prox without worker groups",
        f"leave out Prox(...) or {grouping}",
    )


def _merge_conflicts(transforms: Transforms) -> Iterator[Conflict]:
    local_steps = _find(transforms, Every)
    yield Conflict(
        local_steps is not None and (local_steps.overlap > 0 or local_steps.mix != Every.mix),
        "no overlap or mix with Merge, whose members always train on and keep these steps",
        "leave them out",
    )
    yield Conflict(
        any(isinstance(each, Discount | DelayedNesterov) for each in transforms),
        "Push() with Discount and DelayedNesterov, which count single updates",
        "write Outer(0.7, 0.5, nesterov=True) after Merge",
    )
    yield Conflict(
        _find(transforms, Only) is not None, "all parameters with Merge", "leave out Only(...)"
    )


def _noise_conflicts(transforms: Transforms, exchange: Exchange) -> Iterator[Conflict]:
    noise_indices = [i for i, transform in enumerate(transforms) if isinstance(transform, Noise)]
    exchange_index = transforms.index(exchange)
    is_unweighted_server_mean = (
        isinstance(exchange, Reduce)
        and exchange.linear
        and exchange.weighted is False
        and exchange.transport == "server"
    )
    for index in noise_indices:
        yield Conflict(
            output_norm_bound(transforms[: min(index, exchange_index)]) is None,
            f"a bound on each member's update before {transforms[index]}",
            "write for example Clip(1.0) before it, and nothing in between that raises the norm",
        )
        yield Conflict(
            index > exchange_index
            and not (is_unweighted_server_mean and index == exchange_index + 1),
            f"{transforms[index]} after the exchange only right after a server's unweighted mean",
            'write Reduce(weighted=False, transport="server") before it, or the noise before the '
            "exchange",
        )
    yield Conflict(len(noise_indices) > 1, "noise once", "keep one Noise(...)")


def _find(transforms: Transforms, kind: type[P]) -> P | None:
    return next((transform for transform in transforms if isinstance(transform, kind)), None)
