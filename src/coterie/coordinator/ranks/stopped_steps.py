"""Says which ranks a run waits for when its steps have stopped."""

from __future__ import annotations

from coterie.coordinator.ranks.run_state import Attempt, RanksRun
from coterie.runs.log import events

MAX_NAMED = 3


def report_stall(run: RanksRun, attempt: Attempt) -> None:
    """Log where the ranks stand if steps have stopped for much longer than usual."""
    if (seconds := run.stalls.due(run.now_s)) is not None:
        agents, places = describe_awaited(run, attempt)
        text = f"no step for {seconds:.0f} s; waiting for {places}"
        run.outbox.log(events.Waiting(text=text, members=agents, seconds=seconds, over=False))


def describe_awaited(run: RanksRun, attempt: Attempt) -> tuple[list[str], str]:
    """Return the agents of the ranks that are not waiting for others, and where those stand."""
    places = {
        (rank, name): run.statuses[name].places.get(rank) if name in run.statuses else None
        for name, ranks in attempt.ranks.items()
        for rank in ranks
        if rank not in attempt.exits
    }
    awaited = [key for key, place in places.items() if not (place and place.is_waiting)]
    awaited = sorted(awaited or places)
    texts = [
        f"rank {rank} on {name}" + (f" at {place.where}" if (place := places[rank, name]) else "")
        for rank, name in awaited[:MAX_NAMED]
    ]
    texts += [f"{len(awaited) - MAX_NAMED} more"] * (len(awaited) > MAX_NAMED)
    return sorted({name for _, name in awaited}), " and ".join(texts)
