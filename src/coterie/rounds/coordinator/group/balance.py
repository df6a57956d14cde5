"""Divides the samples of a step so that agents finish together, although samples differ in cost.

A slow agent that draws the longest text of a batch would delay all others. Agents therefore swap
samples within a round. The batch and the shares stay the same, and so does a summed gradient.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from coterie.leases import Lease, epoch_order, merge_spans
from coterie.planner.candidates import has_equal_steps
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.sample_ledger import LeasedBlock

MAX_SWAPS = 32  # in one step; the first few bring most of the gain
MAX_LOCAL_SAMPLES = 1024  # The costs of a longer round even out by themselves.

Sample = tuple[int, int]  # a cost and a position


def balance_block(run: Run, block: LeasedBlock) -> LeasedBlock:
    """Balance the rounds of a block that was just leased, if the task knows its samples' costs."""
    strategy = run.planning.strategy
    ledger = run.progress.ledger
    assert strategy is not None
    is_fixed = has_equal_steps(strategy)
    is_short = strategy.steps_per_sync * run.job.batch <= MAX_LOCAL_SAMPLES
    if (
        (strategy.has_local_steps and not (is_fixed and is_short))
        or run.job.deterministic
        or block.parts
    ):
        return block
    rounds = [ledger.issued[n].leases for n in range(block.first_round, block.last_round + 1)]
    members = [run.membership.members.get(name) for name in rounds[0]]
    devices = [member.device for member in members if member and member.device]
    costs = next((member.ready.sample_costs for member in members if member and member.ready), ())
    if len(costs) != ledger.num_train or not 1 < len(devices) == len(members):
        return block
    order = epoch_order(ledger.num_train, run.job.seed, block.data_epoch, (), ledger.anchor_epoch)
    speeds = {
        name: device.samples_per_s(lease.batch)
        for (name, lease), device in zip(rounds[0].items(), devices, strict=True)
    }
    balanced = [balance(leases, speeds, lambda at: costs[order[at]]) for leases in rounds]
    return ledger.reassign(block, balanced)


def balance(
    leases: Mapping[str, Lease], speeds: Mapping[str, float], cost_of: Callable[[int], int]
) -> dict[str, Lease]:
    """Swap positions between agents for as long as that lets the last one finish earlier.

    >>> leases = {"fast": Lease(((0, 2),), 2), "slow": Lease(((2, 3),), 1)}
    >>> balance(leases, {"fast": 2.0, "slow": 1.0}, [10, 50, 90].__getitem__)["slow"].spans
    ((1, 2),)
    """
    samples = {
        name: sorted((cost_of(at), at) for span in lease.spans for at in range(*span))
        for name, lease in leases.items()
    }
    for _ in range(MAX_SWAPS):
        loads = {name: sum(cost for cost, _ in own) for name, own in samples.items()}
        last = max(loads, key=lambda name: loads[name] / speeds[name])
        swaps = _swaps(last, samples, loads, speeds)
        end, other, given, taken = min(swaps, default=(math.inf, last, (0, 0), (0, 0)))
        if end >= loads[last] / speeds[last]:
            break
        for name, old, new in ((last, given, taken), (other, taken, given)):
            samples[name].remove(old)
            insort(samples[name], new)
    return {
        name: replace(lease, spans=merge_spans([(at, at + 1) for _, at in samples[name]]))
        for name, lease in leases.items()
    }


def _swaps(
    last: str,
    samples: Mapping[str, list[Sample]],
    loads: Mapping[str, int],
    speeds: Mapping[str, float],
) -> Iterator[tuple[float, str, Sample, Sample]]:
    """Yield the promising swaps of the last agent, each with the time when both agents finish."""
    for other in samples.keys() - {last}:
        fair_load = (loads[last] + loads[other]) * speeds[last] / (speeds[last] + speeds[other])
        for given in samples[last]:
            nearest = bisect_left(samples[other], (given[0] - (loads[last] - fair_load),))
            for taken in samples[other][max(0, nearest - 1) : nearest + 1]:
                moved = given[0] - taken[0]
                ends = (loads[last] - moved) / speeds[last], (loads[other] + moved) / speeds[other]
                yield max(ends), other, given, taken
