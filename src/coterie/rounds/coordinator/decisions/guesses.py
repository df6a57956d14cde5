"""Admits agents to timed rounds on a guess of their speed and links, and withdraws a wrong guess.

One agent of each kind of device times its steps, and two links are measured. Later agents are
assumed to equal the fastest of these, because real work exposes a guess that is too high, and would
hide one that is too low. An agent whose guess is withdrawn is measured while the others train.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from coterie.cluster.transport.control import messages
from coterie.machine.compute.memory_limit import share_bytes
from coterie.rounds.coordinator.decisions.timed_support import will_tolerate_wrong_estimates
from coterie.rounds.coordinator.set_aside import is_replaceable
from coterie.rounds.coordinator.state.agents import AgentRecord, device_of
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state_cost import trained_bytes
from coterie.sync.parser import parse
from coterie.world import Decision, Device

MAX_EXAMPLE_WAIT_S = 3.0  # for the step times of another agent, which may be a very slow one
MAX_ERROR = 5.0  # Work that takes this many times longer than guessed is not awaited.
MIN_PATIENCE_S = 4.0  # A first step also loads kernels, and a first exchange opens connections.
NUM_GUESSED_LEASES = 2  # of one batch each, until the first is finished


# -- step times -----------------------------------------------------------------------------------


def begin_probing(run: Run) -> None:
    """Request the profile of each agent, now or as soon as it has built the task."""
    run.measurements.is_probing = True
    request_profiles(run)


def request_profiles(run: Run) -> None:
    """Ask the agents that have built the task for their memory, and if necessary their speed.

    Timed rounds need not wait until all agents are ready, except those that share this machine.
    """
    members = run.membership.members
    due = [n for n, m in members.items() if m.ready and m.device is None and m.probed_s is None]
    if not due or run.is_ending:
        return
    is_tolerant = will_tolerate_wrong_estimates(run)
    are_own_ready = all(name in members and members[name].ready for name in run.own_agents or ())
    examples: dict[tuple[str, bool], AgentRecord | None] = {}
    for name in sorted(due, key=run.is_remote):
        is_undisturbed = run.is_remote(name) or (are_own_ready and run.own_agents is not None)
        if not (run.measurements.is_probing or (is_tolerant and is_undisturbed)):
            continue
        example = None
        if is_tolerant and may_guess(run, name):
            key = _kind_of(members[name]), joins_alone(run, name)
            example = examples[key] = examples.get(key) or _example_for(run, name)
        if example is None or example.device is not None:
            _request_profile(run, name, example)


def may_guess(run: Run, name: str) -> bool:
    """Return whether an agent's speed and links may be assumed instead of measured."""
    return not (run.job.baselines or run.membership.members[name].needs_measuring)


def joins_alone(run: Run, name: str) -> bool:
    """Return whether an agent is not one of those that the run starts and measures together."""
    return run.is_remote(name) or (run.has_begun and not run.is_local(name))


def _kind_of(member: AgentRecord) -> str:
    return member.hello.device.partition(":")[0]


def _example_for(run: Run, name: str) -> AgentRecord | None:
    """Return the fastest agent with this kind of device, or else one that is timing its steps."""
    members = run.membership.members
    kind = _kind_of(members[name])
    candidates = members if joins_alone(run, name) else filter(run.is_remote, members)
    similar = [members[other] for other in candidates if _kind_of(members[other]) == kind]
    known = [
        (each.device.step_s(run.job.batch), each)
        for each in similar
        if each.device and each.step_bytes and not each.device.is_assumed
    ]
    if known:
        return min(known, key=lambda pair: pair[0])[1]
    since_s = run.now_s - MAX_EXAMPLE_WAIT_S
    timing = (each for each in similar if each.device is None and each.guess is None)
    return next((e for e in timing if e.probed_s is not None and e.probed_s > since_s), None)


def _request_profile(run: Run, name: str, example: AgentRecord | None) -> None:
    member = run.membership.members[name]
    member.probed_s = run.now_s
    probe = run.make_step_probe()
    if example and (like := example.device):
        member.guess = Device(name, like.overhead_s, like.per_sample_s, is_assumed=True)
        figures = {"like_bytes": example.step_bytes, "like_sample_s": like.per_sample_s}
        probe = probe.model_copy(update=figures)
    run.outbox.send(name, probe)
    if run.rounds.tolerates_wrong_estimates:  # One small step will do.
        run.outbox.send(name, messages.EndProbe())


def with_memory_share(run: Run, device: Device) -> Device:
    """Return a device with the batches that fit into its share of its machine's or GPU's memory."""
    membership = run.membership
    member = membership.members[device.name]
    if member.step_bytes is None:
        return device
    own = member.hello
    users = {device.name, *membership.device_users[device_of(own)]}
    hellos = [membership.members[each].hello for each in users if each in membership.members]
    num_sharing = sum(device_of(hello) == device_of(own) for hello in hellos)
    memory_bytes = share_bytes(own.allowed_bytes, own.memory_bytes, num_sharing)
    if memory_bytes == device.memory_bytes:
        return device
    return device.with_memory(memory_bytes, *member.step_bytes)


def max_lease_samples(run: Run, name: str) -> float:
    """Return the largest lease for an agent. A long queue could take a slow one minutes."""
    queues = run.progress.queues
    if not _is_untried(run, name):
        return math.inf
    return queues.shares[name] if queues.by_agent[name].num_leases < NUM_GUESSED_LEASES else 0


def _is_untried(run: Run, name: str) -> bool:
    """Return whether an agent with an assumed speed has yet to finish a lease of its queue."""
    queue = run.progress.queues.by_agent[name]
    device = run.membership.members[name].device
    return bool(device and device.is_assumed) and len(queue.unfinished) == queue.num_leases


# -- wrong guesses --------------------------------------------------------------------------------


def guessed_agents(run: Run) -> list[str]:
    """Return the agents whose speed or links no measurement or real work has shown yet."""
    members = run.membership.members
    guessed_links = run.membership.survey.guessed
    return [
        name
        for name, member in members.items()
        if name in guessed_links or (member.device and member.device.is_assumed)
    ]


def unsafe_guesses(run: Run, decision: Decision) -> list[str]:
    """Return the agents to measure first, because a wrong guess would stall this plan's rounds."""
    if run.rounds_for(parse(decision.chosen.strategy)).tolerates_wrong_estimates:
        return []
    outside = {device.name for device in decision.world.devices} - {*run.membership.group.members}
    return [name for name in guessed_agents(run) if name in outside]


def withdraw_guesses(run: Run, names: Iterable[str]) -> None:
    """Discard the assumed speeds and links of these agents, and reassign their work."""
    membership = run.membership
    survey = membership.survey
    for name in names:
        member = membership.members[name]
        if name in survey.guessed:
            survey.guessed.remove(name)
            for pair in [pair for pair in survey.assumed if name in pair]:
                survey.assumed.remove(pair)
                del run.measurements.links[pair]
        if name in membership.group.members:
            membership.up_to_date.discard(name)
            member.is_outdated = True
            membership.abort(f"{name} is much slower than assumed")
        survey.forget(name)
        run.planning.left_out.discard(name)
        run.measurements.member_timings.pop(name, None)
        member.needs_measuring = True
        if member.device and member.device.is_assumed:
            member.device = member.probed_s = None


def check_guesses(run: Run) -> None:
    """Stop waiting for a step, a copy of the state or an exchange that contradicts a guess."""
    membership = run.membership
    plan = run.planning.plan
    if plan is None or run.is_interrupted or run.is_ending:
        return
    batch = sum(plan.shares.values())
    step_s = batch / plan.throughput_per_s
    for name in sorted(membership.members.keys() & run.progress.queues.by_agent.keys()):
        member = membership.members[name]
        data_s = (member.data_s or 0.0) * batch  # All agents share one source.
        is_late = member.detector.computing_s > _patience_s(step_s + data_s)
        if is_late and _is_untried(run, name) and is_replaceable(run, name):
            withdraw_guesses(run, [name])
    if not run.is_interrupted:
        _check_transfer(run, plan.exchange_s + step_s)


def _patience_s(expected_s: float) -> float:
    return max(MIN_PATIENCE_S, MAX_ERROR * expected_s)


def _receiving_state(run: Run, guessed: list[str]) -> list[str]:
    """Return those of these agents that may still be receiving the state of their new group."""
    membership = run.membership
    holders = membership.up_to_date.intersection(membership.group.members)
    if holders.difference(guessed):  # A restarted coordinator takes all members for holders.
        holders &= membership.group_acks.keys() | run.progress.queues.by_agent.keys()
    return [name for name in guessed if name in membership.members and name not in holders]


def _check_transfer(run: Run, expected_s: float) -> None:
    membership = run.membership
    survey = membership.survey
    guessed = sorted(survey.guessed.intersection(membership.group.members))
    is_forming = len(membership.group_acks) < len(membership.group.members)
    is_transferring = is_forming or not run.progress.ledger.is_idle
    if not (guessed and is_transferring and run.rounds.tolerates_wrong_estimates):
        survey.waiting_group = None
        return
    if survey.waiting_group != (membership.group.version, is_forming):
        survey.waiting_group = membership.group.version, is_forming
        survey.waiting_since_s = run.now_s
    lacking = _receiving_state(run, guessed) if is_forming else []
    if lacking:  # The holders of the state double in each turn.
        links = run.measurements.links
        rates = [links[pair].bytes_per_s for pair in survey.assumed if not pair.isdisjoint(lacking)]
        expected_s += len(lacking).bit_length() * trained_bytes(run) / max(rates, default=math.inf)
    if run.now_s < survey.waiting_since_s + _patience_s(expected_s):
        return
    if lacking:
        withdraw_guesses(run, lacking)
    else:  # It is unknown whose link is slow. All keep training while the links are measured.
        survey.guessed.difference_update(guessed)
        run.measurements.has_doubtful_links = True
        membership.abort("an exchange was much slower than assumed")
