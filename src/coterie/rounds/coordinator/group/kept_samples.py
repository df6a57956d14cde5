"""Under local steps, leases each agent that receives its data the samples that it keeps."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from coterie.cluster.transport.control.timed_messages import KeepChunks
from coterie.leases import (
    Lease,
    Span,
    chunk_size,
    chunk_spans,
    clip_spans,
    count_positions,
    intersect_sorted,
    merge_spans,
    split_spans,
    subtract_spans,
)
from coterie.planner.candidates import steps_on_own_gradients
from coterie.planner.partition.arriving_data import Supply, supplied_shares
from coterie.planner.partition.batch_shares import step_s
from coterie.rounds.coordinator.state.run_report import log_ledger
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.sample_ledger import LeasedBlock
from coterie.sync.sample_chunks import KeptChunks, assign_chunks, deal
from coterie.world import Device

MIN_TRANSFER_S, MAX_TRANSFER_S = 1e-6, 1e3  # of a sample
CHUNKS_INTERVAL_S = 1.0  # An agent plans only a part of its transfer at a time.
MIN_BATCH_FRACTION = 0.25  # Such a short batch costs less than waiting for borrowed samples.
MAX_EPOCHS_AHEAD = 2  # Each one repeats the arrived samples sooner, which teaches less.
RATE_MARGIN = 0.9  # Leasing too few samples costs less than making all agents wait.


@dataclass(frozen=True)
class KeptPlan:
    """How the next block uses the samples that agents keep."""

    shares: Mapping[str, int]
    chunks: KeptChunks  # in the order of use, so those that have arrived come first
    spans: Mapping[str, tuple[Span, ...]]  # the positions of `chunks`


def plan_kept_samples(
    run: Run, shares: Mapping[str, int], num_steps: int, devices: Sequence[Device]
) -> KeptPlan | None:
    """Plan the next block around the samples that agents hold, or return None if not needed."""
    ledger = run.progress.ledger
    names = assign_kept_chunks(run)
    forget_transfers(run, run.membership.members.keys() - names)
    if not names or ledger.anchor_epoch is None or ledger.next_epoch < ledger.anchor_epoch:
        return None
    positions = chunk_spans(ledger.num_train, run.job.seed, ledger.next_epoch, ledger.anchor_epoch)
    free = ledger.next_free
    untrained = {chunk for chunk, span in enumerate(positions) if clip_spans(free, *span)}
    chunks = {}
    for name in names:
        held = run.membership.members[name].arrival.held
        own = ledger.kept_chunks.get(name, ())
        arrived = sorted(held.intersection(own), key=positions.__getitem__)
        missing = [chunk for chunk in own if chunk not in held]
        chunks[name] = (*arrived, *sorted(missing, key=lambda chunk: chunk not in untrained))
    spans = {name: tuple(positions[chunk] for chunk in own) for name, own in chunks.items()}
    _follow_transfers(run, chunks)
    plan = KeptPlan(shares, chunks, spans)
    is_known = shares.keys() == {device.name for device in devices}
    if not is_known:
        return plan
    if not run.rounds.exchanges_together:  # An agent that awaits its samples delays no other.
        return plan
    return _limit_to_arrivals(run, plan, num_steps, devices)


def assign_kept_chunks(run: Run) -> list[str]:
    """Assign chunks to the plan's agents that keep samples, and return their names."""
    plan, strategy = run.planning.plan, run.planning.strategy
    ledger = run.progress.ledger
    assert plan is not None
    assert strategy is not None
    all_shares = run.rounds.sample_shares(plan.shares)
    shares = {name: share for name, share in all_shares.items() if run.keeps_samples(name)}
    if not any(shares.values()) or not steps_on_own_gradients(strategy):
        return []
    num_chunks = math.ceil(ledger.num_train / chunk_size(ledger.num_train))
    kept = assign_chunks(ledger.kept_chunks, shares, sum(all_shares.values()), num_chunks)
    if ledger.anchor_epoch is None or kept != ledger.kept_chunks:
        ledger.keep_chunks(kept)
        log_ledger(run)
    return list(shares)


def forget_transfers(run: Run, names: Iterable[str]) -> None:
    """Stop timing these agents' downloads, because no block will notice when they end."""
    for name in names:
        run.membership.members[name].arrival.began_s = None


def _follow_transfers(run: Run, chunks: KeptChunks) -> None:
    members = run.membership.members
    lacking = [n for n, own in chunks.items() if not members[n].arrival.held.issuperset(own)]
    size = chunk_size(run.progress.ledger.num_train)
    for name in chunks:
        member = members[name]
        if name not in lacking:
            member.arrival.began_s = None
        elif member.arrival.began_s is None:  # All transfers share the first machine's link.
            sample_s = min(MAX_TRANSFER_S, max(MIN_TRANSFER_S, member.data_s or 0.0))
            member.arrival.begin(run.now_s, 1 / (sample_s * size * len(lacking)))


def _limit_to_arrivals(
    run: Run, plan: KeptPlan, max_steps: int, devices: Sequence[Device]
) -> KeptPlan:
    """Move samples from agents that would have to wait for them to the others."""
    ledger = run.progress.ledger
    strategy = run.planning.strategy
    members = run.membership.members
    assert strategy is not None
    # The supplies replace the planner's estimate of what the links cost.
    devices = [
        replace(members[each.name].device or each, max_batch=each.max_batch)
        if each.name in plan.chunks
        else each
        for each in devices
    ]
    free = ledger.next_free
    num_steps_left = count_positions(free) / sum(plan.shares.values())
    num_steps = min(max_steps, num_steps_left)
    start_s = run.now_s if ledger.is_idle else max(run.now_s, run.progress.busy_until_s)

    def num_arrived(name: str, one_step_s: float) -> int:
        arrival = members[name].arrival
        num = len(arrival.held.intersection(plan.chunks[name]))
        if arrival.began_s is not None:
            ahead_s = start_s - run.now_s + num_steps * one_step_s
            num += int(RATE_MARGIN * arrival.chunks_per_s(run.now_s) * ahead_s)
        return min(num, len(plan.chunks[name]))

    def supply_of(name: str) -> Supply:
        sizes = (count_positions(clip_spans(free, *span)) for span in plan.spans[name])
        totals = list(accumulate(sizes, initial=0))
        most = max(plan.shares[name], int(totals[-1] / num_steps_left))

        def supply(one_step_s: float) -> int:
            num = num_arrived(name, one_step_s)
            return (
                most if num == len(plan.chunks[name]) else min(most, int(totals[num] / num_steps))
            )

        return supply

    needs_all = strategy.min_members > 1
    needs_all |= strategy.exchange.required_members() > 1
    supplies = {name: supply_of(name) for name in plan.chunks}
    shares = supplied_shares(plan.shares, devices, supplies, needs_all)
    for name in shares:
        if not shares[name]:  # Its old updates would be compared with the others' new ones.
            run.measurements.update_stats.pop(name, None)
    one_step_s = step_s(shares, devices)
    run.progress.busy_until_s = start_s + num_steps * one_step_s
    return replace(plan, shares=shares)


def deal_block(run: Run, block: LeasedBlock, plan: KeptPlan) -> LeasedBlock:
    """Exchange the positions of a block that was just leased for those that its agents keep."""
    ledger = run.progress.ledger
    assert run.planning.plan is not None
    planned = run.planning.plan.shares
    rounds = [ledger.issued[n].leases for n in range(block.first_round, block.last_round + 1)]
    sizes = {name: sum(leases[name].num_samples for leases in rounds) for name in plan.shares}
    later = ledger.free[block.data_epoch]
    batch = sum(planned.values())
    num_saved = {name: count_positions(later) * planned[name] // batch for name in plan.spans}
    queues = deal(merge_spans([*later, *block.spans]), sizes, plan.spans, num_saved)

    def refill(name: str, lease: Lease) -> Lease:
        spans, queues[name] = split_spans(queues[name], lease.num_samples)
        return replace(lease, spans=spans)

    dealt = [{name: refill(name, lease) for name, lease in leases.items()} for leases in rounds]
    return ledger.reassign(block, dealt)


# -- timed rounds ---------------------------------------------------------------------------------


def send_chunks(run: Run, name: str) -> None:
    """Remind an agent of the chunks that it should fetch, if it lacks any."""
    ledger = run.progress.ledger
    queue = run.progress.queues.by_agent[name]
    is_due = run.now_s >= queue.chunks_sent_s + CHUNKS_INTERVAL_S
    if is_due and ledger.anchor_epoch is not None and lacks_chunks(run, name):
        queue.chunks_sent_s = run.now_s
        order = KeepChunks(anchor_epoch=ledger.anchor_epoch, chunks=ledger.kept_chunks[name])
        run.outbox.send(name, order)


def lacks_chunks(run: Run, name: str) -> bool:
    """Return whether an agent is still fetching the samples that it should keep."""
    own = run.progress.ledger.kept_chunks.get(name, ())
    return run.keeps_samples(name) and not run.membership.members[name].arrival.held.issuperset(own)


def positions_for(
    run: Run, name: str, unleased: Mapping[int, tuple[Span, ...]]
) -> tuple[int, tuple[Span, ...]]:
    """Return the epoch of an agent's next lease, and the positions that it may take, in order.

    An agent that keeps samples gets only those that have arrived, so nobody waits for its link. It
    trains on them for later epochs while it has none for the first. The other agents begin with the
    samples that nobody keeps.
    """
    ledger = run.progress.ledger
    queues = run.progress.queues
    first = min(unleased)
    if ledger.anchor_epoch is None or first < ledger.anchor_epoch:
        return first, unleased[first]
    anchor_epoch = ledger.anchor_epoch
    ordered = {epoch: sorted(spans) for epoch, spans in unleased.items()}

    def is_keeper(agent: str) -> bool:
        return agent in ledger.kept_chunks and run.keeps_samples(agent)

    def positions_of(chunks: Iterable[int], epoch: int) -> tuple[Span, ...]:
        spans = chunk_spans(ledger.num_train, run.job.seed, epoch, anchor_epoch)
        return intersect_sorted([spans[chunk] for chunk in chunks], ordered.get(epoch, ()))

    def arrived_at(keeper: str) -> frozenset[int]:
        return run.membership.members[keeper].arrival.held.intersection(ledger.kept_chunks[keeper])

    if is_keeper(name):
        if not queues.by_agent[name].num_leases:  # One batch arrives sooner than a whole chunk.
            own = positions_of(ledger.kept_chunks[name], first)
            if not arrived_at(name) and count_positions(own) >= queues.shares[name]:
                return first, split_spans(own, queues.shares[name])[0]
        has_source = not all(map(is_keeper, queues.by_agent))  # It trains what the others leave.
        is_arriving = has_source and lacks_chunks(run, name)
        last = first + 1 if has_source else first
        if is_arriving or first + MAX_EPOCHS_AHEAD in queues.by_agent[name].held:
            last = first + MAX_EPOCHS_AHEAD
        for epoch in range(first, last + 1):
            positions = positions_of(arrived_at(name), epoch)
            if count_positions(positions) >= queues.shares[name]:
                return epoch, tuple(sorted(positions))
        if is_arriving or queues.by_agent[name].num_waiting > queues.shares[name]:
            return first, ()
        rest = positions_of(arrived_at(name), first)
        if count_positions(rest) >= MIN_BATCH_FRACTION * queues.shares[name]:
            return first, tuple(sorted(rest))

    # An epoch has a fixed number of chunks, which bounds this search for any number of agents.
    owners = (agent for agent, chunks in ledger.kept_chunks.items() if chunks)
    keepers = [agent for agent in owners if agent in queues.by_agent and is_keeper(agent)]
    kept = {keeper: positions_of(ledger.kept_chunks[keeper], first) for keeper in keepers}
    positions = subtract_spans(unleased[first], [s for spans in kept.values() for s in spans])
    keepers.sort(key=lambda n: -count_positions(kept[n]) / queues.by_agent[n].samples_per_s)
    for keeper in keepers:  # The busiest agent gives up the chunks that it would reach last.
        if is_keeper(name) and count_positions(positions) >= queues.shares[name]:
            break
        in_order = list(kept[keeper])
        if first > anchor_epoch:  # The order of fetching would give the same batches in each epoch.
            usable = set(positions_of(arrived_at(keeper), first))
            in_order.sort(key=lambda span: (span not in usable, span))
        positions += tuple(reversed(in_order))
    if is_keeper(name):  # These samples have to cross its link.
        positions = split_spans(positions, queues.shares[name])[0]
    return first, positions
