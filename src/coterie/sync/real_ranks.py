"""Decides which strategies the real ranks of a script can run."""

from __future__ import annotations

from coterie.errors import JobError
from coterie.sync.codecs import Pack
from coterie.sync.exchange import Reduce
from coterie.sync.outer_optimizers import OuterOptimizer
from coterie.sync.parser import parse
from coterie.sync.transforms import Clip, Every, Transform


def is_plain(strategy: str) -> bool:
    """Return whether a job's strategy leaves a script's ranks to exchange their own gradients."""
    return strategy == "auto" or parse(strategy) == parse("all-reduce")


def has_local_steps(strategy: str) -> bool:
    """Return whether a job's strategy names local steps."""
    return strategy != "auto" and parse(strategy).has_local_steps


def unsupported_transform(strategy: str) -> str:
    """Return the first transform of a job's strategy that real ranks cannot run, or "".

    >>> unsupported_transform("diloco-int8(32)"), unsupported_transform("dylu(32)")
    ('', 'DyLU(32)')
    """
    if strategy == "auto":
        return ""
    for transform in parse(strategy).transforms:
        if not _is_supported(transform, has_local_steps(strategy)):
            return repr(transform)
    return ""


def check_num_ranks(strategy: str, num_ranks: int) -> None:
    """Raise JobError if a job's strategy needs more ranks."""
    if strategy != "auto" and num_ranks < (least := parse(strategy).min_members):
        raise JobError(
            f"{strategy} needs at least {least} ranks, but the run has {num_ranks}. Raise --ranks, "
            "or choose another strategy."
        )


def _is_supported(transform: Transform, with_local_steps: bool) -> bool:
    if isinstance(transform, Every):
        return transform == Every(transform.num_steps)
    if isinstance(transform, Reduce):
        return transform.transport == "peer-to-peer" and transform.weighted != "score"
    if isinstance(transform, Clip):
        return with_local_steps  # A script may have scaled its gradients for float16.
    return isinstance(transform, Pack | OuterOptimizer)
