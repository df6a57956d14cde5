"""Continues without agents that are silent, cut off from a peer, or keep breaking the group."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events

MAX_FRUITLESS_ABORTS = 3  # without a committed round in between, after which an agent is blamed


def is_replaceable(run: Run, name: str) -> bool:
    """Return whether another agent of the group also holds the parameters.

    Before the first plan, the run waits for the agents that it has started itself.
    """
    membership = run.membership
    is_awaited = not (run.has_begun or run.is_remote(name))
    if name not in membership.group.members or is_awaited or run.is_ending:
        return False
    return any(
        other in membership.members and other in membership.up_to_date
        for other in membership.group.members
        if other != name
    )


def suspend(run: Run, name: str, reason: str) -> None:
    """Give an agent's work to the others until it responds again."""
    membership = run.membership
    member = membership.members[name]
    run.remove_member(name)
    member.is_outdated = True
    membership.suspects[name] = member
    run.outbox.log(events.Agent(member=name, state="suspected", reason=reason))
    membership.num_suspected += 1
    membership.count_failure(name, run.now_s, reason, is_silence=True)


def set_aside(run: Run, name: str, reason: str) -> None:
    """Continue without a connected agent, tell it why, and try it again later."""
    membership = run.membership
    member = membership.members[name]
    has_work = run.has_work(name)
    if has_work:
        run.remove_member(name)
        membership.members[name] = member
        member.is_outdated = True
        membership.failure_counts[name] += 1
        membership.abort(f"{name} was set aside")
    membership.forget_links(name)
    membership.back_offs[name].add_failure(run.now_s, reason, is_lasting=True)
    run.announce_back_off(name)


def resolve_abort(run: Run) -> None:
    """Have the group formed again after an abort that no lost or silent agent explains."""
    membership = run.membership
    broken, membership.broken_pairs = membership.broken_pairs, []
    membership.is_aborted = True
    membership.abort_reported_at_s = None
    num_samples, num_aborts = membership.fruitless_aborts
    num_aborts = num_aborts + 1 if num_samples == run.progress.ledger.num_samples else 1
    membership.fruitless_aborts = run.progress.ledger.num_samples, num_aborts
    if broken:
        _separate(run, broken)
    elif num_aborts >= MAX_FRUITLESS_ABORTS:
        names = _by_dispensability(run, membership.group.members)
        first = [name for name in names if name == membership.first_to_abort]
        if blamed := next(filter(run.is_remote, [*first, *names]), ""):
            set_aside(run, blamed, f"Its group has failed {num_aborts} times in a row.")


def _separate(run: Run, pairs: list[tuple[str, str]]) -> None:
    """Set aside as few agents as possible, so that no broken link remains in the group."""
    membership = run.membership
    for a, b in pairs:
        if {a, b} <= membership.members.keys():
            hosts = membership.host_of(a), membership.host_of(b)
            membership.survey.doubted_dials |= {hosts, hosts[::-1]}
    open_pairs = {frozenset(pair) for pair in pairs if {*pair} <= membership.members.keys()}
    while counts := Counter(name for pair in open_pairs for name in pair):
        if not (names := _by_dispensability(run, counts)):
            return
        name = max(names, key=counts.__getitem__)
        peers = sorted(peer for pair in open_pairs if name in pair for peer in pair - {name})
        set_aside(run, name, f"Its connection to {' and '.join(peers)} has failed.")
        open_pairs = {pair for pair in open_pairs if name not in pair}


def _by_dispensability(run: Run, names: Iterable[str]) -> list[str]:
    """Return the agents that the group can spare, beginning with the one that it needs least."""
    membership = run.membership
    shares = run.planning.plan.shares if run.planning.plan else {}

    def importance(name: str) -> tuple[bool, bool, int, str]:
        return name in membership.up_to_date, not run.is_remote(name), shares.get(name, 0), name

    present = (name for name in names if name in membership.members)
    return sorted((name for name in present if is_replaceable(run, name)), key=importance)
