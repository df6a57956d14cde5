"""Tests and measures the links of agents, while the group continues to train.

An agent's host first dials the other hosts, and they dial it. One direction is enough. The agent
then measures its links one by one. A link that leads through a parameter server is derived from the
links of both agents to the coordinator's port. Agents do all this in a thread, and report a failure
after a deadline.

Measuring a link takes about twenty round trips. For timed rounds, only the first four agents
therefore measure one link each. The others are assumed to be as fast, and are measured only if an
exchange contradicts that.
If all hosts are far apart, each measures one link for any first plan of `auto`, because such hosts
are usually limited by their own connections.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import replace
from itertools import combinations
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.messages import SERVER
from coterie.machine.network.addresses import is_wildcard
from coterie.rounds.coordinator.decisions.guesses import joins_alone, may_guess
from coterie.rounds.coordinator.decisions.timed_support import will_tolerate_wrong_estimates
from coterie.rounds.coordinator.group.kept_samples import lacks_chunks
from coterie.rounds.coordinator.set_aside import set_aside
from coterie.rounds.coordinator.state.agents import Liveness
from coterie.rounds.coordinator.state.membership import MAX_FULL_MESH, pairs_to_dial
from coterie.rounds.coordinator.state.planning import uses_server
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.waits import Steps, Wait
from coterie.runs.log import events
from coterie.world import Link

NUM_LANDMARKS = 4  # Each of many agents measures its links to these agents and to its neighbour.
MIN_DISTANT_LATENCY_S = 0.005  # Closer hosts may share a fast local network.
MAX_SAMPLED_RATIO = 3.0  # Beyond this ratio of bandwidths, the planner must know who is slow.
ASSUMED_FOR_S = 60.0  # Measuring slows the agents down, which a shorter run would not make up for.


def survey_all(run: Run) -> Steps:
    """Wait until the links of all agents that have timed their steps are known."""
    survey = run.membership.survey
    survey.is_active = True
    survey.is_sampling |= not (run.planning.requested_strategy or run.job.deterministic)
    advance_survey(run)

    def dialing() -> set[str]:
        return {dialer for dialer, _ in survey.dials.values()}

    yield Wait(
        lambda: run.is_interrupted or not survey.dials, "agents to connect to each other", dialing
    )

    def is_done() -> bool:
        phases = {*survey.phases.values()}
        return run.is_interrupted or phases == {"done"} or not run.membership.members

    yield Wait(is_done, "agents to measure their links", lambda: survey.measuring_names)


def survey_group_again(run: Run) -> Steps:
    """Measure the links within the group again, and wait for the results."""
    survey = run.membership.survey
    members = run.membership.group.members
    survey.outdated.update(filter(set(members).issuperset, run.measurements.links))
    for name in members:
        survey.server_links.pop(name, None)
        survey.phases[name] = "dialing"
    advance_survey(run)

    def missing() -> list[str]:
        return [name for name in members if survey.phases.get(name, "done") != "done"]

    yield Wait(
        lambda: run.is_interrupted or not missing(), "agents to measure their links", missing
    )


def advance_survey(run: Run) -> None:
    """Begin the surveys of new agents, and send all requests that are due."""
    membership = run.membership
    survey = run.membership.survey
    if run.is_ending or run.is_done or membership.is_reconnecting:
        return
    fresh = [name for name in membership.members if _is_due(run, name)]
    if fresh and will_tolerate_wrong_estimates(run):  # Steps are timed meanwhile, if at all.
        survey.is_active = survey.is_sampling = True
    else:
        fresh = [name for name in fresh if membership.members[name].device]
    if not survey.is_active:
        return
    survey.phases |= dict.fromkeys(fresh, "dialing")
    if "dialing" in survey.phases.values() and (fresh or not survey.dials):
        _request_dials(run)
    if survey.is_sampling and not survey.dials:
        _sample_links(run)
    if (
        survey.assumed
        and run.elapsed_s > ASSUMED_FOR_S
        and not run.rounds.tolerates_wrong_estimates
    ):
        survey.doubted |= survey.assumed
    if survey.doubted:
        survey.assumed -= _queue_again(run, survey.doubted)
        survey.doubted.clear()
    if survey.contended:
        loading = _loading(run)
        free = [pair for pair, names in survey.contended.items() if not names & loading]
        for pair in _queue_again(run, free):
            del survey.contended[pair]
    peers = _peers(run)
    dialing = (name for name, phase in survey.phases.items() if phase == "dialing")
    for name in [] if survey.dials or survey.is_sampling else sorted(dialing):
        survey.phases[name] = "measuring"
        _queue_direct_links(run, name, peers)
    measuring = [name for name, phase in survey.phases.items() if phase == "measuring"]
    for name in [] if survey.is_busy(SERVER) and _is_relayed(run) else measuring:
        if name in survey.phases and not survey.is_busy(name):
            num_surveyed = len(survey.phases)
            may_take_part = _may_take_part(run, name)
            if len(survey.phases) != num_surveyed:  # An agent was set aside.
                peers = _peers(run)
            if may_take_part:
                _finish(run, name, peers)
    for name, peer in survey.next_pairs():
        contact = ""
        if peer != SERVER:
            own, contact = (membership.members[each].hello.endpoint for each in (name, peer))
            run.outbox.send(peer, messages.Introduction(contact=own))
        run.outbox.send(name, messages.ProbeLink(peer=peer, contact=contact))


def _is_due(run: Run, name: str) -> bool:
    membership = run.membership
    if name in membership.survey.phases or name in run.planning.left_out:
        return False
    is_waiting = name not in membership.up_to_date and membership.members[name].ready is not None
    return is_waiting and not membership.is_set_aside(name, run.now_s) and _is_alive(run, name)


def _is_alive(run: Run, name: str) -> bool:
    return run.membership.members[name].detector.liveness(run.now_s) is Liveness.ALIVE


def _peers(run: Run) -> list[str]:
    """Return the agents that a plan may combine."""
    membership = run.membership
    names = {*membership.survey.phases, *membership.up_to_date, *run.planning.left_out}
    return sorted(names & membership.members.keys())


def _is_relayed(run: Run) -> bool:
    requested = run.planning.requested_strategy
    if requested is not None and uses_server(requested):
        return True
    return run.rounds.holds_model_on_server


# -- reachability ---------------------------------------------------------------------------------


def _request_dials(run: Run) -> None:
    membership = run.membership
    survey = run.membership.survey
    alive = [] if _is_relayed(run) else [name for name in _peers(run) if _is_alive(run, name)]
    agent_of = {membership.host_of(name): name for name in reversed(alive)}
    endpoints = defaultdict[str, dict[str, str]](dict)
    for pair in sorted(pairs_to_dial(sorted(agent_of))):
        is_known = pair in membership.dial_results and pair not in survey.doubted_dials
        if not (is_known or pair in survey.dials):
            dialer, target = survey.dials[pair] = agent_of[pair[0]], agent_of[pair[1]]
            survey.doubted_dials.discard(pair)
            endpoints[dialer][pair[1]] = membership.members[target].hello.endpoint
    for dialer, targets in endpoints.items():
        run.outbox.send(dialer, messages.ProbeHosts(endpoints=targets))


def handle_reachability(run: Run, name: str, message: messages.HostReachability) -> None:
    """Record which other machines an agent could connect to."""
    membership = run.membership
    if name not in membership.members:
        return
    origin = membership.host_of(name)
    dials = membership.survey.dials
    hosts = {host: ok for host, ok in message.hosts.items() if dials.pop((origin, host), None)}
    for host, seconds in message.round_trips_s.items():
        if hosts.get(host):
            membership.survey.round_trips_s[origin, host] = seconds
    _record_dials(run, name, hosts)


def _record_dials(run: Run, name: str, hosts: dict[str, bool]) -> None:
    """Record the results, and log the hosts that have also failed to dial this agent's host."""
    origin = run.membership.host_of(name)
    results = run.membership.dial_results
    results |= {(origin, host): ok for host, ok in hosts.items()}
    failed = (host for host, ok in hosts.items() if not ok)
    if silent := sorted(host for host in failed if not results.get((host, origin), True)):
        addresses = (host.partition("/")[0] for host in silent)
        listed = ", ".join("this machine" if is_wildcard(a.strip("[]")) else a for a in addresses)
        text = f"{name} cannot connect to the agents on {listed}"
        run.outbox.log(events.Unreachable(member=name, origin=origin, silent=silent, text=text))


def _may_take_part(run: Run, name: str) -> bool:
    """Set an agent aside if the requested strategy needs a link that it lacks.

    Before training has begun, the run ends instead if it has started both agents itself.
    """
    requested = run.planning.requested_strategy
    membership = run.membership
    if requested is None or uses_server(requested) or name in membership.up_to_date:
        return True
    if all(membership.dial_results.values()):
        return True
    for peer in _peers(run):
        if not membership.is_cut_off(name, peer):
            continue
        a, b = sorted((name, peer))
        reason = (
            f"{a} and {b} cannot connect to each other, which {requested} needs. Use `strategy: "
            "auto`, or a strategy with a parameter server."
        )
        if not (run.has_begun or run.is_remote(a) or run.is_remote(b)):
            run.fail(reason)
            return False
        is_settled = run.has_begun or run.is_remote(name) or peer in membership.up_to_date
        set_aside(run, name if is_settled else peer, reason)
        if is_settled:
            return False
    return True


# -- measurements ---------------------------------------------------------------------------------


def _sample_links(run: Run) -> None:
    """Measure at most one link of each new agent, and assume the others if they seem similar."""
    survey = run.membership.survey
    links = run.measurements.links
    new = sorted(name for name, phase in survey.phases.items() if phase == "dialing")
    if any(map(survey.is_busy, new)):
        return
    peers = _peers(run)
    min_latency_s = 0.0 if will_tolerate_wrong_estimates(run) else MIN_DISTANT_LATENCY_S
    if not (new and _are_links_alike(run, peers, min_latency_s)):
        survey.is_sampling = False
        return
    best = _fastest_links(run, peers)
    # An agent that was ready before all others has no link yet either.
    alive = (name for name in peers if _is_alive(run, name))
    lacking = sorted({*new, *alive} - best.keys())
    names = frozenset(peers)
    measured = [pair for pair in links.keys() - survey.assumed if pair <= names]
    guessing = _guessing_agents(run, lacking, measured)
    if lacking := [name for name in lacking if name not in guessing]:
        if len(lacking) % 2:  # An idle agent may be idle because of its link.
            others = (name for name in peers if name != lacking[len(lacking) // 2])
            counts = Counter(name for pair in measured for name in pair)
            working = run.membership.up_to_date
            lacking.append(min(others, key=lambda name: (name not in working, counts[name])))
        half = len(lacking) // 2  # Machines with similar names are often on one network.
        for name, peer in zip(lacking[:half], lacking[half:], strict=True):
            survey.add(name, peer)
        return
    survey.is_sampling = False
    if min(link.latency_s for link in best.values()) < min_latency_s:
        return
    fastest = max(best.values(), key=lambda link: link.bytes_per_s)
    best |= dict.fromkeys(guessing, fastest)
    survey.guessed |= guessing
    least_bytes_per_s = fastest.bytes_per_s / MAX_SAMPLED_RATIO
    alike = {name for name, link in best.items() if link.bytes_per_s >= least_bytes_per_s}
    slow = {name for pair in measured if pair & alike for name in pair - alike} - set(new)
    for a in filter(alike.__contains__, new):
        for b in _unknown_peers(run, a, peers):
            if (b in alike or b in slow) and frozenset((a, b)) not in links:
                latency_s = _dialed_latency_s(run, a, b)
                if latency_s < MIN_DISTANT_LATENCY_S:  # A dial cannot resolve such a short time.
                    latency_s = max(best[a].latency_s, best[b].latency_s)
                bytes_per_s = min(best[a].bytes_per_s, best[b].bytes_per_s)
                _record_link(run, Link(a, b, latency_s, bytes_per_s), is_assumed=True)


def _guessing_agents(run: Run, lacking: list[str], measured: list[frozenset[str]]) -> set[str]:
    """Return the agents without a known link that need not measure one either.

    A guess needs measured links without a common agent, which might be the only slow one.
    """
    if not will_tolerate_wrong_estimates(run):
        return set()
    num_needed = 4  # agents that measure
    if measured:
        num_needed = 2 if frozenset.intersection(*measured) else 0
    able = [name for name in lacking if may_guess(run, name) and joins_alone(run, name)]
    num_unable = len(lacking) - len(able)
    return set(able[max(0, num_needed - num_unable) :])


def _are_links_alike(run: Run, peers: list[str], min_latency_s: float) -> bool:
    """Return whether all agents are on separate hosts, which are connected and this far apart."""
    membership = run.membership
    num_hosts = len(set(map(membership.host_of, peers)))
    if num_hosts < max(2, len(peers)) or _is_relayed(run) or membership.unreachable_pairs(peers):
        return False
    latencies_s = (_dialed_latency_s(run, a, b) for a, b in combinations(peers, 2))
    return not min_latency_s or all(each >= min_latency_s for each in latencies_s)


def _fastest_links(run: Run, peers: list[str]) -> dict[str, Link]:
    """Return the fastest known link of each of these agents that has one."""
    names = frozenset(peers)
    links = [link for link in run.measurements.links.values() if link.joins(names)]
    links.sort(key=lambda link: link.bytes_per_s)
    return {name: link for link in links for name in (link.a, link.b)}


def _dialed_latency_s(run: Run, a: str, b: str) -> float:
    """Return the latency that dials have shown between the hosts of two agents, or else 0."""
    membership = run.membership
    hosts = membership.host_of(a), membership.host_of(b)
    known_s = membership.survey.round_trips_s
    times_s = [known_s[pair] for pair in (hosts, hosts[::-1]) if pair in known_s]
    return 0.0 if membership.is_cut_off(a, b) else min(times_s, default=0.0) / 2


def _loading(run: Run) -> set[str]:
    """Return the remote agents that may still be downloading the model or their samples."""
    members = run.membership.members
    loading = {name for name in members if members[name].ready is None}
    if run.job.share_data and not will_tolerate_wrong_estimates(
        run
    ):  # Timing steps needs samples too.
        loading |= {name for name in members if members[name].device is None}
    if run.job.share_data:
        loading |= {name for name in run.progress.queues.by_agent if lacks_chunks(run, name)}
    return set(filter(run.is_remote, loading))


def _without_contention(run: Run, link: Link) -> Link:
    """Guess the bandwidth of a link that downloads have shared, until it is measured again."""
    members = run.membership.members
    host_of = run.membership.host_of
    known = (each for pair, each in run.measurements.links.items() if pair <= members.keys())
    rates = [each.bytes_per_s for each in known if host_of(each.a) != host_of(each.b)]
    fastest_bytes_per_s = max([link.bytes_per_s, *rates])
    return replace(link, bytes_per_s=min(fastest_bytes_per_s, len(members) * link.bytes_per_s))


def _queue_again(run: Run, pairs: Iterable[frozenset[str]]) -> set[frozenset[str]]:
    """Queue a new measurement of each link whose two agents are alive, and return those links."""
    survey = run.membership.survey
    alive = {name for name in _peers(run) if _is_alive(run, name)}
    due = {pair for pair in pairs if pair <= alive}
    survey.outdated |= due  # An agent that is lost meanwhile measures them when it returns.
    for a, b in sorted(map(sorted, due)):
        if not run.membership.is_cut_off(a, b):
            survey.add(a, b)
    return due


def _unknown_peers(run: Run, name: str, peers: list[str]) -> list[str]:
    """Return the peers whose links an agent lacks. Among many agents, a sample has to do."""
    links = run.measurements.links
    outdated = run.membership.survey.outdated
    if len(peers) > MAX_FULL_MESH:
        neighbour = peers[bisect_left(peers, name) - 1]
        peers = [neighbour, *peers[:: math.ceil(len(peers) / NUM_LANDMARKS)]]
    pairs = ((peer, frozenset((name, peer))) for peer in dict.fromkeys(peers) if peer != name)
    return [peer for peer, pair in pairs if pair not in links or pair in outdated]


def _queue_direct_links(run: Run, name: str, peers: list[str]) -> None:
    for peer in [] if _is_relayed(run) else _unknown_peers(run, name, peers):
        if not run.membership.is_cut_off(name, peer):
            run.membership.survey.add(name, peer)


def _finish(run: Run, name: str, peers: list[str]) -> None:
    """End an agent's survey, or queue the measurements that it still lacks."""
    survey = run.membership.survey
    _queue_direct_links(run, name, peers)
    if survey.is_busy(name):
        return
    for peer in _unknown_peers(run, name, peers):
        if lacking := [each for each in (name, peer) if each not in survey.server_links]:
            survey.add(lacking[0], SERVER)
            return
        own = survey.server_links[name]
        other = survey.server_links[peer]
        bytes_per_s = min(own.bytes_per_s, other.bytes_per_s)
        _record_link(run, Link(name, peer, own.latency_s + other.latency_s, bytes_per_s))
    survey.phases[name] = "done"


def handle_links(run: Run, name: str, message: messages.LinkMeasurements) -> None:
    """Record an agent's measured links, and the peer that it could not reach."""
    membership = run.membership
    survey = run.membership.survey
    if name not in membership.members:
        return
    for peer, latency_s, bytes_per_s in message.links:
        link = Link(name, peer, latency_s, bytes_per_s)
        if peer == SERVER:
            survey.server_links[name] = link
        elif peer != name:
            if run.is_remote(name) != run.is_remote(peer) and (loading := _loading(run)):
                survey.contended[frozenset((name, peer))] = loading
                link = (
                    _without_contention(run, link) if will_tolerate_wrong_estimates(run) else link
                )
            _record_link(run, link)
    if survey.partners.get(name) == message.peer:
        survey.release(name)
        if not message.links and message.peer != SERVER and _is_alive(run, message.peer):
            host = membership.host_of(message.peer)
            membership.dial_results[host, membership.host_of(name)] = False
            _record_dials(run, name, {host: False})


def _record_link(run: Run, link: Link, is_assumed: bool = False) -> None:
    survey = run.membership.survey
    (a, b) = sorted((link.a, link.b))
    link = replace(link, a=a, b=b)
    run.set_link(link, is_assumed)
    survey.outdated.discard(frozenset((a, b)))
    survey.remove(a, b)
    figures: dict[str, Any] = {"latency_s": link.latency_s, "bytes_per_s": link.bytes_per_s}
    run.outbox.log(events.LinkMeasured(a=a, b=b, **figures, assumed=is_assumed))
