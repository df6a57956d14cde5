"""Pure rules for how devices get from their current runs to those of a decision without a loss."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

FIRST_AVOIDANCE_S = 10.0
MAX_AVOIDANCE_S = 1800.0
MAX_VAIN_EXITS = 3


@dataclass(frozen=True)
class Start:
    """One start of a job, from the creation of its process until that process ends."""

    job: int
    is_listening: bool
    is_ending: bool  # It has finished, or it is saving in order to stop.
    is_server: bool = False


def next_job(
    current: Start | None, target: int | None, starts: Mapping[int, Start], has_devices: bool
) -> int | None:
    """Return the job for which a device works now, on its way to the job `target`.

    A device stays until its next run listens. It also stays with a run that stops, or that has no
    other devices, because that run needs its agents in order to save.

    >>> old, new = Start(1, True, False), Start(2, False, False)
    >>> next_job(old, 2, {1: old, 2: new}, has_devices=True), next_job(old, None, {}, True)
    (1, None)
    """
    if current and (current.is_ending or not (has_devices or current.is_server)):
        return current.job
    if is_ready(target, starts):
        return target
    return current.job if current else None


def is_ready(target: int | None, starts: Mapping[int, Start]) -> bool:
    """Return whether a device can move on: its next run listens, or it gets none."""
    start = None if target is None else starts.get(target)
    return target is None or bool(start and start.is_listening and not start.is_ending)


@dataclass(frozen=True)
class Exits:
    """How the agents of one job have failed on one device.

    >>> exits = Exits().after("No module named timm", steps=0, now_s=0.0)
    >>> exits = exits.after("No module named timm", steps=0, now_s=20.0)
    >>> exits.avoided_until_s, exits.is_hopeless
    (50.0, False)
    """

    error: str = ""
    num_in_a_row: int = 0
    num_vain: int = 0  # since the job last made a step
    steps: float = 0.0
    avoided_until_s: float = 0.0

    def after(self, error: str, steps: float, now_s: float) -> Exits:
        """Return the record after another failure, when the job has made this many steps."""
        has_worked = now_s > self.avoided_until_s + MAX_AVOIDANCE_S
        num_earlier = 0 if has_worked and steps > self.steps else self.num_in_a_row
        wait_s = min(FIRST_AVOIDANCE_S * 3 ** min(num_earlier, 9), MAX_AVOIDANCE_S)
        num_vain = 1 if steps > self.steps else self.num_vain + 1
        return Exits(error, num_earlier + 1, num_vain, max(steps, self.steps), now_s + wait_s)

    def as_final(self, now_s: float) -> Exits:
        """Return the record after a failure that another try would only repeat."""
        return replace(self, num_vain=MAX_VAIN_EXITS, avoided_until_s=now_s + MAX_AVOIDANCE_S)

    @property
    def is_hopeless(self) -> bool:
        return self.num_vain >= MAX_VAIN_EXITS
