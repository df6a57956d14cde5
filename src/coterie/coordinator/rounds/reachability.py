"""Finds out which agents can connect to each other, and what follows where some cannot."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from coterie.coordinator.state.membership import GroupMembership
from coterie.coordinator.state.outbox import Outbox
from coterie.coordinator.state.planning import uses_server
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.waits import Steps, Wait
from coterie.errors import StrategyError
from coterie.planner.partition.reachability import pairs_to_dial
from coterie.transport.control import messages


def probe_hosts(run: Run, names: Iterable[str]) -> Steps:
    """Have agents connect to other machines, where that was not tried yet."""
    membership, requested = run.membership, run.planning.requested_strategy
    if requested is not None and uses_server(requested):
        return
    present = (name for name in sorted(names, reverse=True) if name in membership.members)
    dialer_of = {membership.host_of(name): name for name in present}
    untried = set(pairs_to_dial(sorted(dialer_of))) - membership.dial_results.keys()
    for host in sorted({origin for origin, _ in untried}):
        others = sorted(to for origin, to in untried if origin == host)
        endpoints = {o: membership.members[dialer_of[o]].hello.endpoint for o in others}
        run.outbox.send(dialer_of[host], messages.ProbeHosts(endpoints=endpoints))

    asked = {name: membership.members[name] for name in dialer_of.values()}

    def is_present(name: str) -> bool:  # one that was started again meanwhile was not asked
        return membership.members.get(name) is asked[name]

    def missing() -> Iterator[str]:
        """Agents that have not reported, unless they or the other machine were lost."""
        open_pairs = (pair for pair in untried if pair not in membership.dial_results)
        dialers = ((dialer_of[a], dialer_of[b]) for a, b in open_pairs)
        return (a for a, b in dialers if is_present(a) and is_present(b))

    yield Wait(
        lambda: run.is_interrupted or not any(missing()),
        "agents to connect to each other",
        lambda: set(missing()),
    )


def handle_reachability(
    membership: GroupMembership, outbox: Outbox, name: str, message: messages.HostReachability
) -> None:
    """Note which machines an agent could connect to, of those that have agents."""
    present = set(map(membership.host_of, membership.members))
    hosts = {host: answered for host, answered in message.hosts.items() if host in present}
    if name not in membership.members or not hosts:
        return
    origin = membership.host_of(name)
    membership.dial_results |= {(origin, host): answered for host, answered in hosts.items()}
    silent = sorted(host for host, answered in hosts.items() if not answered)
    if silent:
        listed = ", ".join(host.partition("/")[0] for host in silent)
        text = f"{name} cannot connect to the agents on {listed}"
        outbox.log_event("reach", member=name, origin=origin, silent=silent, text=text)


def needs_server(run: Run, names: Collection[str]) -> bool:
    """Whether agents need a server: the strategy does, or some cannot connect to others."""
    return run.planning.requests_server or bool(run.membership.unreachable_pairs(names))


def reject_unreachable(run: Run) -> None:
    """Reject agents that cannot follow a requested peer-to-peer strategy.

    Before training begins that is an error, except for guests: the run would not be the one that
    was asked for.
    """
    requested, membership = run.planning.requested_strategy, run.membership
    if requested is None or uses_server(requested):
        return
    for a, b in membership.unreachable_pairs(membership.members.keys()):
        reason = (
            f"expected agents that can connect to each other, as {requested} needs, found that "
            f"{a} and {b} cannot; use strategy: auto, or a strategy with a parameter server"
        )
        guests = [name for name in sorted((a, b)) if run.is_remote(name)]
        if not (run.has_begun or guests):
            raise StrategyError(reason)
        if not {a, b} <= membership.members.keys():
            continue  # one of them was rejected already
        outsiders = sorted({a, b} - set(membership.group.members))
        for name in outsiders if run.has_begun else guests[-1:]:
            if name in membership.members:
                run.reject_agent(name, reason)
