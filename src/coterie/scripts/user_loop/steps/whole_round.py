"""Presents a round to a loop that sees whole batches, as if its agent had leased all of them."""

from __future__ import annotations

from collections import deque

from coterie.leases import Lease, clip_spans, count_positions
from coterie.scripts.user_loop.steps.step_share import Share
from coterie.training.user_loop import RoundPlan


class WholeRound:
    """The steps of a round, including those in which this agent has no samples.

    >>> leases = {"a": Lease(((0, 3), (4, 5)), 3, grid=4), "b": Lease(((3, 4),), 1, grid=4)}
    >>> whole = WholeRound(RoundPlan("b", leases), num_positions=5)
    >>> [(whole.positions(number), whole.share(number).fraction) for number in whole.unseen]
    [(range(0, 4), 0.25), (range(4, 5), 0.0)]
    """

    def __init__(self, plan: RoundPlan, num_positions: int) -> None:
        self._plan = plan
        self._num_positions = num_positions
        self.grid = grid = plan.grid
        spans = [span for lease in plan.leases.values() for span in lease.spans]
        numbers = {n for start, stop in spans for n in range(start // grid, (stop - 1) // grid + 1)}
        self.unseen = deque(sorted(numbers))  # the steps that the loop has yet to begin
        steps = tuple((each.start, each.stop) for each in map(self.positions, self.unseen))
        self.solo_plan = RoundPlan(plan.agent, {plan.agent: Lease(steps, grid, grid=grid)})

    def positions(self, number: int) -> range:
        """Return all positions of a step."""
        return range(number * self.grid, min((number + 1) * self.grid, self._num_positions))

    def share(self, number: int) -> Share:
        """Return this agent's share of a step."""
        step = self.positions(number)
        sizes = {
            name: count_positions(clip_spans(lease.spans, step.start, step.stop))
            for name, lease in self._plan.leases.items()
        }
        agent = self._plan.agent
        start = sum(size for name, size in sizes.items() if name < agent)
        return Share(start, start + sizes.get(agent, 0), sum(sizes.values()))
