"""Checks that a sequence of transforms forms a valid strategy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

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
    Even,
    Every,
    LocalTransform,
    Only,
    Prox,
    Timed,
    Transform,
    output_norm_bound,
)

Transforms = tuple[Transform, ...]


class Conflict(NamedTuple):
    """A rule about combining transforms: whether it is broken, its statement, and the remedy."""

    is_present: bool
    rule: str
    remedy: str


def format_chain(transforms: Sequence[object]) -> str:
    """Format transforms as a `chain(...)` expression.

    >>> format_chain(["Every(8)", "Reduce()"])
    'chain(Every(8), Reduce())'
    """
    return f"chain({', '.join(map(str, transforms))})"


def check(transforms: Transforms) -> None:
    """Raise StrategyError for the most important problem if the transforms are not a strategy."""
    for transform in transforms:
        if not isinstance(transform, Transform):
            raise StrategyError(
                f"{transform!r} in {format_chain(transforms)} is not a transform. Write, for "
                "example, chain(Reduce())."
            )
    _check_exchange(transforms)
    _check_order(transforms)
    _check_local(transforms)
    _check_outer(transforms)
    for conflict in _conflicts(transforms):
        if conflict.is_present:
            raise StrategyError(
                f"{format_chain(transforms)} is not valid. {conflict.rule}. {conflict.remedy}."
            )


def _check_exchange(transforms: Transforms) -> None:
    num = sum(isinstance(transform, Exchange) for transform in transforms)
    if num == 0:
        raise StrategyError(
            f"{format_chain(transforms)} has no exchange, so the agents would never synchronise. "
            "Add Reduce()."
        )
    if num > 1:
        raise StrategyError(f"{format_chain(transforms)} has {num} exchanges. Keep one of them.")


def _check_order(transforms: Transforms) -> None:
    exchange_index = next(i for i, each in enumerate(transforms) if isinstance(each, Exchange))
    for index, transform in enumerate(transforms):
        complaint = _position_complaint(transform, index, exchange_index)
        if complaint is not None:
            raise StrategyError(f"In {format_chain(transforms)}, {transform} is {complaint}.")


def _position_complaint(transform: Transform, index: int, exchange_index: int) -> str | None:
    """Describe what is wrong with a transform's position, or return None if it is right."""
    if isinstance(transform, Exchange):
        return None
    if isinstance(transform, LocalTransform):
        return "after the exchange. Put it first" if index > exchange_index else None
    if isinstance(transform, Pack):
        is_next_to_exchange = index == exchange_index - 1
        advice = "not next to the exchange. Put one codec directly before the exchange"
        return None if is_next_to_exchange else advice
    side = "before" if index < exchange_index else "after"
    if transform.allowed_side not in (side, "either"):
        return f"{side} the exchange. Put it {transform.allowed_side} the exchange"
    return None


def _check_local(transforms: Transforms) -> None:
    """Check that local transforms come first, `Every` before the others, and each only once."""
    local_transforms = [each for each in transforms if isinstance(each, LocalTransform)]
    if tuple(local_transforms) != transforms[: len(local_transforms)]:
        raise StrategyError(
            f"In {format_chain(transforms)}, {local_transforms[-1]} comes after a transform that "
            "is not local. Put it first."
        )
    if local_transforms and not isinstance(local_transforms[0], Every):
        raise StrategyError(
            f"{local_transforms[0]} applies to local steps, but {format_chain(transforms)} does "
            f"not begin with Every(...). Did you mean {format_chain(['Every(8)', *transforms])}?"
        )
    if len({_family(transform) for transform in local_transforms}) < len(local_transforms):
        raise StrategyError(
            f"{format_chain(transforms)} repeats a kind of local transform among "
            f"{', '.join(map(repr, local_transforms))}. Keep one of each kind."
        )


def _family(transform: Transform) -> type[Transform]:
    families: tuple[type[Transform], ...] = (Every, WorkerGrouping)
    return next((family for family in families if isinstance(transform, family)), type(transform))


def _check_outer(transforms: Transforms) -> None:
    has_local_steps = _find(transforms, Every) is not None
    outer_optimizers = [each for each in transforms if isinstance(each, OuterOptimizer)]
    if has_local_steps and not outer_optimizers:
        raise StrategyError(
            f"{format_chain(transforms)} has local steps but no outer optimizer, so no update "
            f"would be applied. Did you mean {format_chain([*transforms, 'Outer(1.0)'])}?"
        )
    if outer_optimizers and not has_local_steps:
        without_outer = [each for each in transforms if not isinstance(each, OuterOptimizer)]
        raise StrategyError(
            f"{format_chain(transforms)} has an outer optimizer but no Every(...), so two "
            "optimizers would step on one gradient. Did you mean "
            f"{format_chain(['Every(8)', *transforms])}, or {format_chain(without_outer)}?"
        )
    if len(outer_optimizers) > 1:
        raise StrategyError(
            f"{format_chain(transforms)} has {len(outer_optimizers)} outer optimizers. Keep one "
            "of them."
        )


def _conflicts(transforms: Transforms) -> Iterator[Conflict]:
    exchange = next(transform for transform in transforms if isinstance(transform, Exchange))
    yield from _timed_conflicts(transforms, exchange) if _find(transforms, Timed) else ()
    yield from _exchange_conflicts(transforms, exchange)
    yield from _pack_conflicts(transforms, exchange)
    yield from _local_steps_conflicts(transforms, exchange)
    yield from _merge_conflicts(transforms) if exchange.merges_fragments else ()
    yield from _noise_conflicts(transforms, exchange)


def _exchange_conflicts(transforms: Transforms, exchange: Exchange) -> Iterator[Conflict]:
    has_local_steps = _find(transforms, Every) is not None
    is_push = isinstance(exchange, Push)
    yield Conflict(
        not exchange.has_consensus and not has_local_steps,
        f"{exchange} needs local steps, because agents with different parameters cannot average "
        "gradients",
        "Put Every(1) first and Outer(1.0) last",
    )
    yield Conflict(
        is_push and not has_local_steps, f"{exchange} needs local steps", "Put Every(8) first"
    )
    yield Conflict(
        _find(transforms, Discount) is not None and not is_push,
        "Discount needs Push(), because no other exchange has stale updates",
        "Remove Discount(...)",
    )


def _pack_conflicts(transforms: Transforms, exchange: Exchange) -> Iterator[Conflict]:
    pack = _find(transforms, Pack)  # type: ignore[type-abstract]
    codec = without_feedback(pack)
    yield Conflict(
        pack is not None and not exchange.has_consensus,
        f"{exchange} cannot use a codec, because its agents send parameters, whose compression "
        "error would never be corrected",
        f"Remove {pack}, or use Reduce() as the exchange",
    )
    yield Conflict(
        isinstance(codec, Sketch)
        and not (exchange.linear and exchange.transport == "peer-to-peer"),
        f"{pack} is computed by all-reduces, so it needs a peer-to-peer mean",
        "Use Reduce() as the exchange",
    )
    yield Conflict(
        isinstance(codec, Codec)
        and not codec.divisible
        and exchange.coordinatewise
        and not exchange.linear,
        f"{exchange} needs a codec that keeps every value, because sparse updates are zero in "
        "most coordinates",
        f"Use Reduce(), or replace {codec} with another codec",
    )


def _local_steps_conflicts(transforms: Transforms, exchange: Exchange) -> Iterator[Conflict]:
    local_steps = _find(transforms, Every)
    grouping = _find(transforms, WorkerGrouping)
    is_p2p_consensus = exchange.transport == "peer-to-peer" and exchange.has_consensus
    is_streaming = local_steps is not None and (
        local_steps.fragments > 1 or local_steps.overlap > 0
    )
    yield Conflict(
        is_streaming and not (is_p2p_consensus or exchange.merges_fragments),
        "Fragments and overlap need a peer-to-peer exchange that gives all agents the same result",
        "Use Reduce() or Merge() as the exchange, or remove them",
    )
    yield Conflict(
        is_streaming and (grouping is not None or _find(transforms, Only) is not None),
        "Fragments and overlap cannot be combined with Islands, Pipeline or Only",
        "Remove one or the other",
    )
    yield Conflict(
        grouping is not None and not is_p2p_consensus,
        "Islands and Pipeline need a peer-to-peer exchange that gives all agents the same result",
        f"Use Reduce() as the exchange, or remove {grouping}",
    )
    yield Conflict(
        grouping is not None and _find(transforms, Prox) is not None,
        "Prox cannot be combined with Islands or Pipeline",
        f"Remove Prox(...) or {grouping}",
    )


def _timed_conflicts(transforms: Transforms, exchange: Exchange) -> Iterator[Conflict]:
    yield Conflict(
        exchange != Reduce(),
        "Timed needs a peer-to-peer mean that weights each agent by its samples",
        "Use Reduce() as the exchange, or replace Timed with Every",
    )
    yield Conflict(
        any(isinstance(each, WorkerGrouping | Only | Even | Noise) for each in transforms),
        "Timed cannot be combined with Islands, Pipeline, Only, Even or Noise",
        "Replace Timed with Every",
    )


def _merge_conflicts(transforms: Transforms) -> Iterator[Conflict]:
    local_steps = _find(transforms, Every)
    yield Conflict(
        local_steps is not None and (local_steps.overlap > 0 or local_steps.mix != Every.mix),
        "Merge does not take `overlap` or `mix`, because its agents always keep training and "
        "keep those steps",
        "Remove them",
    )
    yield Conflict(
        any(isinstance(each, Discount | DelayedNesterov) for each in transforms),
        "Discount and DelayedNesterov count single updates, so they need Push()",
        "Use Outer(0.7, 0.5, nesterov=True) after Merge",
    )
    yield Conflict(
        _find(transforms, Only) is not None, "Merge shares all parameters", "Remove Only(...)"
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
            f"{transforms[index]} needs a bound on each agent's update",
            "Put, for example, Clip(1.0) before it, with nothing in between that raises the norm",
        )
        yield Conflict(
            index > exchange_index
            and not (is_unweighted_server_mean and index == exchange_index + 1),
            f"After the exchange, {transforms[index]} must directly follow a server's unweighted "
            "mean",
            'Put Reduce(weighted=False, transport="server") before it, or move the noise before '
            "the exchange",
        )
    yield Conflict(len(noise_indices) > 1, "Noise can be added only once", "Keep one Noise(...)")


def _find[P: Transform](transforms: Transforms, kind: type[P]) -> P | None:
    return next((transform for transform in transforms if isinstance(transform, kind)), None)
