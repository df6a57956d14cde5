"""Finds the agents that cannot reach each other, so that the next ranks can start without them."""

from __future__ import annotations

from collections import Counter

from coterie.cluster.transport.control import messages
from coterie.machine.network.addresses import host_of
from coterie.scripts.ranks.coordinator.attempts import rank_hosts
from coterie.scripts.ranks.coordinator.run_state import Dials, RanksRun

RESPONSE_S = 10.0  # Agents give up on a connection much sooner, so this only covers lost messages.


def settle_connections(run: RanksRun) -> bool:
    """Test the connections if that is due, and return whether the ranks may start."""
    dials = run.dials
    machines = {run.membership.members[name].hello.machine_id for name in run.statuses}
    has_tunnel = len(machines) > 1 and any(map(run.is_on_loopback, run.statuses))
    occasion = (run.num_attempts, {*run.statuses})
    if (dials.is_due or (has_tunnel and run.dialled_for != occasion)) and dials.until_s is None:
        run.dialled_for = occasion
        _request_dials(run)
    if dials.awaited & run.statuses.keys() and run.now_s < (dials.until_s or 0.0):
        return False
    # One direction is enough for a link, but all ranks must reach the address store of rank 0.
    home = rank_hosts(run)[0].name if has_tunnel else run.home
    broken = ((a, b) for a, b in dials.failed if b == home or (b, a) in dials.failed)
    pairs = {frozenset(pair) for pair in broken if {*pair} <= run.statuses.keys()}
    while counts := Counter(name for pair in pairs for name in pair):
        name = max(counts, key=lambda n: (counts[n], run.is_remote(n), n != home, n))
        peers = sorted(peer for pair in pairs if name in pair for peer in pair - {name})
        reason = f"It cannot connect to {' and '.join(peers)}."
        run.membership.back_offs[name].add_failure(run.now_s, reason, is_lasting=True)
        pairs = {pair for pair in pairs if name not in pair}
    run.dials = Dials()
    return True


def record_dials(run: RanksRun, name: str, message: messages.HostReachability) -> None:
    """Record which agents an agent could not connect to."""
    if name in run.dials.awaited:
        run.dials.awaited.remove(name)
        failed = (peer for peer, is_open in message.hosts.items() if not is_open)
        run.dials.failed |= {(name, peer) for peer in failed if peer != name}


def _request_dials(run: RanksRun) -> None:
    run.dials.until_s = run.now_s + RESPONSE_S
    # A store's key goes only to the ranks that use it.
    stores = {name: each.store_endpoint.partition("#")[0] for name, each in run.statuses.items()}
    # Machines behind different routers can have the same private address.
    members = run.membership.members
    hosts = {name: (host_of(each), members[name].hello.machine_id) for name, each in stores.items()}
    for name, own in hosts.items():
        if others := {n: each for n, each in stores.items() if hosts[n] != own}:
            run.dials.awaited.add(name)
            run.outbox.send(name, messages.ProbeHosts(endpoints=others))
