"""Updates the estimated step times and synchronisation costs from the agents' reports."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

from coterie.cluster.transport.control.messages import RoundReport
from coterie.planner.cost.communication import cohort_of, profile_of, transfer_times_s
from coterie.planner.cost.goodput import predict
from coterie.planner.cost.speed_update import (
    JUMP_LOG_RATIO,
    OnlineRegression,
    is_jump,
    observe_step,
    rescale,
    step_time_regression,
    with_step_times,
)
from coterie.planner.cost.throughput import MemberTimings, StepTiming
from coterie.planner.partition.pipelines import pipeline_times_s
from coterie.rounds.coordinator.decisions.outlier_members import record_loss, record_norms
from coterie.rounds.coordinator.state.agents import AgentRecord, StageBaseline
from coterie.rounds.coordinator.state.membership import GroupMembership
from coterie.rounds.coordinator.state.planning import Measurements
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state_cost import has_large_weights
from coterie.runs.log import events
from coterie.sync.groups import Pipeline
from coterie.sync.strategy import Strategy

MIN_STEPS = 24  # this many steps allow an update even with few reports
NOTABLE_ROUND_FRACTION = 0.1  # smaller changes in synchronisation time are ignored
MIN_PROBED_FRACTION = 0.02  # shorter synchronisations are not worth probing the links
MIN_GRANT_CHANGE = 0.05  # smaller relative changes of the CPU quota are ignored
MIN_SYNC_S = 1e-3  # shorter measurements say nothing about links
UNLIMITED_BYTES_PER_S = 1e18  # isolates the fixed part of a synchronisation
MIN_COST_FACTOR = 0.05  # lower bound on measured / predicted transfer time
JUMP_NOISE_FACTOR = 0.3  # lowers the assumed noise, so that a jump takes effect at once
MAX_DISTURBED_S = 10.0  # by a checkpoint; every longer round may begin with one
MIN_REPORTS = 3  # reports needed for an update
NUM_AGREEING = 2  # consecutive measurements that confirm a jump
MAX_NOISE_LOG_RATIO = 0.99 * JUMP_LOG_RATIO
NOISE_SMOOTHING = 0.2  # smoothing factor for the noise of step times
MIN_COST = 1e-4  # of a sample, relative to the mean; a report beyond this is not plausible
OBSERVATION_S = 2.0  # this much training counts as one observation
MAX_OBSERVATIONS = 8  # per update; more would hardly change the estimate


def record_report(run: Run, name: str, report: RoundReport) -> None:
    """Record an agent's loss, timings, recovery pause and update norms."""
    if report.num_samples > 0 and math.isfinite(report.loss):
        if report.trained is None:  # Timed rounds report their losses by lease and by epoch.
            run.progress.add_loss(report.loss, report.num_samples, report.last_round)
        run.progress.learning_rate = report.learning_rate
        run.measurements.efficiency.add_loss(report.loss, report.num_samples)
        if _watches_loss(run):
            _watch_loss(run, report)
    if name in run.membership.members:
        run.membership.members[name].data_s = report.data_s
        run.membership.members[name].keeps_samples = report.keeps_samples
    times_s = (report.compute_s, report.exchange_s)
    if report.num_steps > 0 and report.compute_s > 0 and all(map(math.isfinite, times_s)):
        work_fields = {"last_round", "num_samples", "num_steps", "compute_s", "exchange_s"}
        work_fields |= set() if report.cpu_s is None else {"cpu_s"}
        work_fields |= {
            key for key in ("padding_s", "sync_s") if 0 < getattr(report, key) < report.compute_s
        }
        work_fields |= {key for key in ("input_s", "transfer_s") if getattr(report, key) > 0}
        work_fields |= {"excess_cost"} if _relative_cost(report) != 1 else set()
        run.outbox.log(events.Work(member=name, **report.model_dump(include=work_fields)))
        # Most of a report's steps came before the change of cores that it reports.
        if not (update_core_grant(run, name, report.cores) or _is_storing(run, name)):
            _record_timings(run, name, report)
    record_norms(run, name, report)
    record_loss(run, name, report)
    if report.regroup_gap_s and report.trained is not None:  # The agent has timed its own pause.
        for pauses_s in run.progress.recovery_pauses[-1:]:
            pauses_s[name] = report.regroup_gap_s
        run.outbox.log(events.Pause(member=name, seconds=report.regroup_gap_s))
    elif report.regroup_gap_s:
        since_s = run.now_s - report.regroup_gap_s
        num_rounds = max(1, report.last_round - report.first_round + 1)
        work_s = sum(times_s) / num_rounds
        pause_s = run.progress.add_recovery_pause(name, since_s, run.now_s, work_s)
        run.outbox.log(events.Pause(member=name, seconds=pause_s))


def _watches_loss(run: Run) -> bool:
    """Return whether a divergence counts. A script answers for its own until it has a group."""
    if run.job.script is None or run.progress.loss_watch.limit < math.inf:
        return run.has_plain_loss
    return run.has_plain_loss and len(run.membership.group.members) > 1


def _watch_loss(run: Run, report: RoundReport) -> None:
    watch, step = run.progress.loss_watch, run.progress.ledger.num_steps
    first_loss = report.loss
    if report.first_loss is not None and math.isfinite(report.first_loss):
        first_loss = report.first_loss
        watch.start(first_loss, report.first_round, report.num_samples)
    if run.job.script is not None:
        watch.allow_for_script(min(first_loss, report.loss), step)
    watch.add(report.loss, step)


def _is_storing(run: Run, name: str) -> bool:
    """Return whether a local agent is sending large weights, which slows it for a few steps."""
    awaited = run.results.awaited_best
    is_own = name in (run.own_agents or ())
    return is_own and awaited is not None and awaited.member == name and has_large_weights(run)


def _overlaps_checkpoint(run: Run, report: RoundReport) -> bool:
    """Return whether the agent may have been sending its state during most of these rounds."""
    if report.compute_s > MAX_DISTURBED_S:
        return False
    partial = run.results.partial_checkpoint
    saved_round = partial.after_round if partial else run.results.last_saved_round
    return saved_round > 0 and report.first_round == saved_round + 1


def _relative_cost(report: RoundReport) -> float:
    cost = 1 + report.excess_cost / max(1, report.num_samples)
    return cost if MIN_COST < cost < 1 / MIN_COST else 1.0


def _record_timings(run: Run, name: str, report: RoundReport) -> None:
    batch = max(1, round(report.num_samples / report.num_steps))
    # An agent that was given long samples is not slow, so times are those of average samples.
    cost = _relative_cost(report)
    step_s = report.compute_s / report.num_steps / cost
    timings = [
        (max(1, round(num / steps)), seconds / steps / cost)
        for num, steps, seconds in report.compute_timings
        if steps > 0 and seconds > 0 and math.isfinite(seconds)
    ]
    if _overlaps_checkpoint(run, report):  # Only the next report can confirm a jump.
        timings = [(batch, step_s)]
    if _is_pipelined(run.planning.strategy, report.cohort):
        timings = _to_whole_steps(run, name, report, timings)
        if not timings:
            return
        batch, step_s = timings[-1]
    # The waits within steps say nothing about the links, and would have them measured again.
    sync_s = max(0.0, report.exchange_s - report.in_steps_s)
    run.measurements.member_timings.setdefault(name, MemberTimings()).add(
        batch=batch,
        step_s=step_s,
        sync_s=sync_s / max(1, report.last_round - report.first_round + 1),
        num_steps=report.num_steps,
        step_timings=timings,
    )


def _is_pipelined(strategy: Strategy | None, members: Sequence[str]) -> bool:
    """Return whether each agent computes one stage of the model."""
    pipeline = strategy.worker_grouping if strategy else None
    return isinstance(pipeline, Pipeline) and len(members) >= pipeline.min_members


def _to_whole_steps(
    run: Run, name: str, report: RoundReport, timings: Sequence[StepTiming]
) -> list[StepTiming]:
    """Convert the timings of a pipeline stage to those of the whole model.

    Layer times are only roughly known. The first reports therefore set a baseline for the stage,
    and only deviations from it are attributed to the device.
    """
    member = run.membership.members.get(name)
    ratios = list(_stage_time_ratios(run, name, report.cohort, timings))
    if member is None or member.device is None or not ratios:
        return []
    strategy_text = repr(run.planning.strategy)
    min_ratio = min(ratio for _, ratio in ratios)
    if member.stage_baseline is None or member.stage_baseline.strategy != strategy_text:
        member.stage_baseline = StageBaseline(strategy_text, run.progress.ledger.next_round)
    baseline = member.stage_baseline
    if report.first_round < baseline.first_round:  # the round may have used the previous strategy
        return []
    if baseline.num_reports < MIN_REPORTS:
        member.stage_baseline = baseline.with_report(min_ratio)
        return []
    model = member.step_time_model or step_time_regression(member.device, ratios[0][0])
    steps = [(batch, model.predict(batch) * ratio / baseline.ratio) for batch, ratio in ratios]
    return [(batch, step_s) for batch, step_s in steps if 0 < step_s < math.inf]


def _stage_time_ratios(
    run: Run, name: str, cohort: tuple[str, ...], timings: Sequence[StepTiming]
) -> Iterator[StepTiming]:
    """Yield each batch size with the ratio of a stage's measured to its predicted time."""
    strategy = run.planning.strategy
    world = run.world
    pipeline = strategy.worker_grouping if strategy else None
    if not isinstance(pipeline, Pipeline):
        return
    worker_group = pipeline.pipeline_of(name, cohort)[0]
    known = {device.name for device in world.devices}
    if name not in worker_group or not known.issuperset(worker_group):
        return
    for batch, seconds in timings:
        expected = pipeline_times_s(pipeline, worker_group, name, batch, world)
        if expected is not None and expected[1] > 0:
            yield batch, seconds / expected[1]


def update_estimates(run: Run) -> None:
    """Update the estimates of all agents that have reported enough timings."""
    measurements = run.measurements
    measurements.has_new_core_grant = False
    jumped = _jumped_members(run.membership, measurements)
    changed_sync_s = _changed_sync_s(run)
    are_all_timed = _are_all_timed(run.membership, measurements)
    due_timings = {
        name: timings
        for name, timings in measurements.member_timings.items()
        if timings.num_reports >= MIN_REPORTS
        or timings.num_steps >= MIN_STEPS
        or are_all_timed
        or name in jumped
        or (timings.num_steps >= NUM_AGREEING and _is_assumed(run.membership, name))
        or changed_sync_s is not None
    }
    _learn_step_times(run, due_timings, jumped)
    strategy = run.planning.strategy
    if len(due_timings) > 1 and not run.is_data_arriving:
        sync_s = _exchange_itself_s(run, [timings.sync_s for timings in due_timings.values()])
        if changed_sync_s is None:
            update_sync_cost(run, sync_s, min(t.shortest_sync_s for t in due_timings.values()))
        else:
            update_sync_cost(run, changed_sync_s)
        if changed_sync_s is not None and strategy is not None and strategy.overlap:
            measurements.has_doubtful_links = True


def _is_assumed(membership: GroupMembership, name: str) -> bool:
    member = membership.members.get(name)
    return bool(member and member.device and member.device.is_assumed)


def _learn_step_times(run: Run, due_timings: Mapping[str, MemberTimings], jumped: set[str]) -> None:
    measurements = run.measurements
    changes = []
    for name, timings in due_timings.items():
        member = run.membership.members.get(name)
        del measurements.member_timings[name]
        if member is not None and member.device is not None:
            is_outlier = is_last_an_outlier(member, timings) and name not in jumped
            if (change := update_step_time(member, timings)) is not None:
                changes.append((member, change))
            if is_outlier:  # the next report will show whether it is a change
                measurements.member_timings[name] = timings.latest_report()
        figures = {"batch": timings.batch, "step_s": timings.step_s, "meeting_s": timings.sync_s}
        if stats := measurements.update_stats.get(name):
            figures |= {"cosine": stats.cosine, "stretch": stats.norm_ratio}
        run.outbox.log(events.Pace(member=name, **figures))
    update_noise(changes)


def _exchange_itself_s(run: Run, syncs_s: Sequence[float]) -> float:
    """Estimate the time of a synchronisation without waiting for other agents.

    The last agent to arrive has the shortest time. Asynchronous agents never wait for each other.
    """
    return min(syncs_s) if run.rounds.exchanges_together else fmean(syncs_s)


def _are_all_timed(membership: GroupMembership, measurements: Measurements) -> bool:
    """Return whether all agents have reliable timings. Updating only some skews the shares."""
    members = membership.members
    timings = measurements.member_timings
    names = members.keys() & set(membership.group.members)
    return bool(names) and all(
        name in timings and num_observations(members[name], timings[name]) for name in names
    )


def has_sudden_change(run: Run) -> bool:
    """Return whether recent reports agree that a step or synchronisation time has jumped."""
    measurements = run.measurements
    return (
        measurements.has_new_core_grant
        or bool(_jumped_members(run.membership, measurements))
        or _changed_sync_s(run) is not None
    )


def awaits_more_jumps(run: Run) -> bool:
    """Return whether one agent's step time has jumped, and another's is about to.

    Wrong first estimates all jump in the same round. Replanning after the first of these reports
    would wrongly move work to or from its sender.
    """
    members = run.membership.members
    timings = run.measurements.member_timings
    jumped = _jumped_members(run.membership, run.measurements)
    others = (timings.keys() & members.keys()) - jumped
    others = {name for name in others if run.job.script or not members[name].step_time_model}
    return any(timings[name].num_reports < MIN_REPORTS for name in jumped) and any(
        members[name].device and is_last_an_outlier(members[name], timings[name]) for name in others
    )


def _jumped_members(membership: GroupMembership, measurements: Measurements) -> set[str]:
    """Return the agents whose step time has changed suddenly."""
    return {
        name
        for name, timings in measurements.member_timings.items()
        if name in membership.members and has_step_time_jumped(membership.members[name], timings)
    }


def max_step_time_noise(membership: GroupMembership) -> float:
    """Return the largest relative noise of any agent's step time."""
    return max((member.step_time_noise for member in membership.members.values()), default=0.0)


def update_core_grant(run: Run, name: str, cores: float | None) -> bool:
    """Rescale an agent's step time if its CPU quota has changed, and return whether it has.

    Later reports refine the estimate, because only part of a step is computation.
    """
    member = run.membership.members.get(name)
    plan = run.planning.plan
    if member is None or member.device is None or not cores or not 0 < cores < math.inf:
        return False
    before = member.granted_cores or cores
    if abs(cores / before - 1) < MIN_GRANT_CHANGE:
        member.granted_cores = before  # keep the old value, so that gradual changes add up
        return False
    member.granted_cores = cores
    batch = max(1, plan.shares.get(name, 1)) if plan else 1
    model = member.step_time_model or step_time_regression(member.device, batch)
    member.step_time_model = rescale(model, batch, model.predict(batch) * before / cores)
    member.device = with_step_times(member.device, member.step_time_model)
    run.measurements.member_timings.pop(name, None)
    run.measurements.has_new_core_grant = True
    text = f"{name} now has {cores:.3g} cores instead of {before:.3g}"
    run.outbox.log(events.CoresChanged(member=name, before=before, cores=cores, text=text))
    return True


# -- synchronisation costs -----------------------------------------------------------------------


def update_sync_cost(run: Run, sync_s: float, shortest_s: float = math.inf) -> None:
    """Update the model of a synchronisation's cost with a measured time.

        sync_s = latency and codec time + a + c · transfer time on the probed links

    Until payloads of another size are measured, a deviation is attributed to the less certain of a
    and c. Agents that take turns at being late all wait, regardless of their links. The links are
    therefore not suspected if `shortest_s` is normal, or if more time is saved than the links can
    account for.
    """
    strategy = run.planning.strategy
    measurements = run.measurements
    if strategy is None or strategy.overlap:
        return
    fixed_s, bytes_s = _predicted_sync_s(run)
    expected_s = _expected_sync_s(measurements, fixed_s, bytes_s)
    surest_s = min(sync_s, max(shortest_s, expected_s))
    is_sudden = is_jump(max(MIN_SYNC_S, surest_s), expected_s)
    is_notable = _is_worth_probing(run, sync_s, expected_s)
    without_links_s = _exchange_s(run, latency_s=0.0, bytes_per_s=UNLIMITED_BYTES_PER_S)
    least_s = without_links_s + measurements.sync_cost.intercept
    may_be_links = is_sudden and is_notable and sync_s >= least_s
    if may_be_links and measurements.has_learned_sync_cost and can_probe_links(run):
        measurements.has_doubtful_links = True  # a probe will show which of them has changed
        return
    noise = expected_s * (JUMP_NOISE_FACTOR if is_sudden else 1.0)
    cost = measurements.sync_cost
    new_cost = cost.updated(bytes_s, sync_s - fixed_s, noise)
    # A bucketed all-reduce overlaps with computation, which must not look like a faster link.
    min_factor = min(1.0, cost.slope) if strategy.is_plain_average else MIN_COST_FACTOR
    measurements.sync_cost = replace(
        new_cost, intercept=max(0.0, new_cost.intercept), slope=max(min_factor, new_cost.slope)
    )


def _is_worth_probing(run: Run, sync_s: float, expected_s: float) -> bool:
    """Return whether a deviation justifies a probe, which pauses training.

    A slightly longer synchronisation costs less than that pause. Faster links may allow much
    shorter rounds, even if the synchronisation is a small part of the present ones.
    """
    round_s = run.planning.plan.round_s if run.planning.plan else 0.0
    if sync_s > expected_s:
        return sync_s - expected_s > NOTABLE_ROUND_FRACTION * round_s
    return expected_s > MIN_PROBED_FRACTION * round_s


def _changed_sync_s(run: Run) -> float | None:
    """Return the new synchronisation time if all agents agree that it has jumped, or None."""
    strategy = run.planning.strategy
    plan = run.planning.plan
    group = run.membership.group
    timings = [run.measurements.member_timings.get(name) for name in group.members]
    recent_syncs_s = [
        t.latest_syncs_s(NUM_AGREEING) for t in timings if t and t.num_reports >= NUM_AGREEING
    ]
    if len(recent_syncs_s) < max(2, len(timings)) or _is_pipelined(strategy, group.members):
        return None
    if run.is_data_arriving or run.rounds.measures_own_exchange:
        return None
    if plan is None or strategy is None or not _can_judge_sync_cost(run, strategy):
        return None
    by_report = zip(*recent_syncs_s, strict=True)
    syncs_s = [max(MIN_SYNC_S, _exchange_itself_s(run, each)) for each in by_report]
    expected_s = _expected_sync_s(run.measurements, *_predicted_sync_s(run))
    longer_s = min(syncs_s) - expected_s
    if (strategy.is_plain_average or strategy.overlap) and longer_s < 0:
        return None  # part of it is hidden by computation
    is_notable = abs(longer_s) > NOTABLE_ROUND_FRACTION * plan.round_s
    has_jumped = is_notable and is_consistent_jump([(sync_s, expected_s) for sync_s in syncs_s])
    return fmean(syncs_s) if has_jumped else None


def record_exchange(run: Run, exchange_s: float) -> None:
    """Record a timed exchange, and doubt the links if it has suddenly outlasted its round."""
    queues = run.progress.queues
    plan = run.planning.plan
    version = run.membership.group.version
    is_comparable = queues.exchange_version == version and not run.planning.requested_strategy
    if is_comparable and plan is not None and exchange_s > 2 * max(plan.round_s, queues.exchange_s):
        run.measurements.has_doubtful_links = True
    queues.exchange_s = exchange_s
    queues.exchange_version = version
    if any(report.num_steps for report in queues.reports.values()):  # Otherwise nothing was sent.
        run.membership.survey.guessed.difference_update(queues.reports)
        _learn_links(run, max(MIN_SYNC_S, exchange_s))


def _learn_links(run: Run, exchange_s: float) -> None:
    """Correct the links of the group with the duration of a timed exchange.

    A short exchange proves a least bandwidth of every link. A long one does not show which link is
    slow, so the assumed links are then measured.
    """
    plan = run.planning.plan
    strategy = run.planning.strategy
    members = frozenset(run.membership.group.members)
    links = {pair: link for pair, link in run.measurements.links.items() if pair <= members}
    if not (plan and strategy and run.layout and links and plan.shares.keys() == members):
        return
    if plan.strategy != run.progress.queues.strategy:
        return
    survey = run.membership.survey
    if exchange_s > plan.round_s:
        survey.doubted |= survey.assumed & links.keys()
        return
    without_latency = tuple(replace(link, latency_s=0.0) for link in links.values())
    cohort = cohort_of(replace(run.probed_world, links=without_latency), plan.shares, False)
    transfer_s = sum(transfer_times_s(profile_of(strategy, run.layout), cohort))
    if transfer_s > exchange_s and is_jump(transfer_s, exchange_s):
        proven_bytes_per_s = cohort.link_speed.bytes_per_s * transfer_s / exchange_s
        for pair, link in links.items():
            bytes_per_s = max(link.bytes_per_s, proven_bytes_per_s)
            run.measurements.links[pair] = replace(link, bytes_per_s=bytes_per_s)


def _can_judge_sync_cost(run: Run, strategy: Strategy) -> bool:
    """Return whether the synchronisation cost is known well enough to detect a change.

    The cost of an overlapping synchronisation is never fitted, so it is compared with the probed
    links.
    """
    return can_probe_links(run) if strategy.overlap else run.measurements.has_learned_sync_cost


def _expected_sync_s(measurements: Measurements, fixed_s: float, bytes_s: float) -> float:
    return max(MIN_SYNC_S, fixed_s + measurements.sync_cost.predict(bytes_s))


def can_probe_links(run: Run) -> bool:
    """Return whether links may be measured again, which must not happen during a checkpoint."""
    is_synchronous = len(run.membership.group.members) > 1 and run.rounds.exchanges_together
    is_due = run.now_s >= run.measurements.next_link_probe_s
    is_allowed = is_due and is_synchronous and run.results.is_saved and not run.job.deterministic
    return is_allowed and _uses_links(run) and not run.is_data_arriving


def _uses_links(run: Run) -> bool:
    strategy = run.planning.strategy
    if strategy is None or run.layout is None:
        return True
    present = run.membership.members.keys() & run.membership.group.members
    is_one_machine = len(set(map(run.membership.host_of, present))) == 1
    return not (is_one_machine and profile_of(strategy, run.layout).is_all_reduce)


def is_routine_probe_due(run: Run) -> bool:
    """Return whether `auto` must measure the links to find out if they have become faster.

    An exchange that computation hides takes no visible time, however fast it is.
    """
    strategy = run.planning.strategy
    if strategy is None or not strategy.overlap or run.planning.requested_strategy:
        return False
    return run.elapsed_s >= run.measurements.routine_probe_elapsed_s


def should_probe_links(run: Run) -> bool:
    """Return whether the synchronisation times contradict the probed links, or hide them."""
    measurements = run.measurements
    if not can_probe_links(run):
        return False
    if measurements.has_doubtful_links or is_routine_probe_due(run):
        return True
    slope = measurements.sync_cost.slope
    plan = run.planning.plan
    if plan is None or not is_jump(slope, 1.0):
        return False
    if not plan.shares.keys() <= set(run.membership.group.members):  # the group is about to change
        return False
    _, bytes_s = _predicted_sync_s(run)
    return _is_worth_probing(run, slope * bytes_s, bytes_s)


def _predicted_sync_s(run: Run) -> tuple[float, float]:
    """Predict the fixed time of a synchronisation and its transfer time on the probed links."""
    fixed_s = _exchange_s(run, bytes_per_s=UNLIMITED_BYTES_PER_S)
    return fixed_s, _exchange_s(run) - fixed_s


def _exchange_s(run: Run, **link_figures: Any) -> float:
    """Predict the visible synchronisation time, with some properties of the links overridden."""
    layout = run.layout
    strategy = run.planning.strategy
    plan = run.planning.plan
    assert layout is not None
    assert strategy is not None
    assert plan is not None
    probed = run.probed_world.subset(run.membership.group.members)
    links = tuple(replace(link, **link_figures) for link in probed.links)
    option = predict(replace(probed, links=links), layout, strategy, plan.shares)
    return option.exchange_s - option.hidden_s


# -- step times -----------------------------------------------------------------------------------


def update_step_time(member: AgentRecord, timings: MemberTimings) -> float | None:
    """Update an agent's step time, at once after a jump and gradually otherwise.

    Returns the log ratio of this measurement to the previous one, or None if they are not
    comparable.
    """
    assert member.device is not None
    model = _step_time_model(member, timings)
    change = None
    if member.device.is_assumed or has_step_time_jumped(member, timings):
        steps = timings.latest_steps(NUM_AGREEING)
        ratios = [step_s / model.predict(batch) for batch, step_s in steps]
        factor = min(ratios) if member.device.is_assumed else fmean(ratios)  # First steps are slow.
        member.device = replace(member.device, is_assumed=False)
        model = rescale(model, timings.batch, factor * model.predict(timings.batch))
        member.last_log_error = None
    else:
        log_error = math.log(timings.step_s / model.predict(timings.batch))
        if timings.num_reports >= NUM_AGREEING:  # a large error that does not last is noise
            log_error = max(-MAX_NOISE_LOG_RATIO, min(MAX_NOISE_LOG_RATIO, log_error))
        step_s = model.predict(timings.batch) * math.exp(log_error)
        for _ in range(max(1, num_observations(member, timings))):
            model = observe_step(model, timings.batch, step_s)
        if member.last_log_error is not None:
            change = log_error - member.last_log_error
        member.last_log_error = math.log(step_s / model.predict(timings.batch))
    member.step_time_model, member.device = model, with_step_times(member.device, model)
    return change


def update_noise(changes: Sequence[tuple[AgentRecord, float]]) -> None:
    """Update each agent's noise estimate from the change between its successive measurements.

    A change that all agents share is left out, because it does not affect the batch shares. It
    occurs when agents run on one machine whose speed drifts.
    """
    num = len(changes)
    common = fmean(change for _, change in changes) if num > 1 else 0.0
    # Standard deviation for unit noise.
    deviations = math.sqrt(2 * (num - 1) / num if num > 1 else 2)
    for member, change in changes:
        noise = min(MAX_NOISE_LOG_RATIO, abs(change - common) / deviations)
        member.step_time_noise += NOISE_SMOOTHING * (noise - member.step_time_noise)


def num_observations(member: AgentRecord, timings: MemberTimings) -> int:
    """Return how many observations the timings are worth, based on their duration.

    Long rounds give few but precise reports. Timings of very few steps, and outliers, are worth 0.
    """
    if member.device is None or timings.num_steps < NUM_AGREEING:
        return 0
    if is_last_an_outlier(member, timings):
        return 0
    # A slow step must not get more weight just because it lasted longer.
    step_s = min(timings.step_s, _step_time_model(member, timings).predict(timings.batch))
    num = timings.num_steps * step_s / OBSERVATION_S
    return min(round(num), timings.num_steps, MAX_OBSERVATIONS) if num >= 1 else 0


def _step_time_model(member: AgentRecord, timings: MemberTimings) -> OnlineRegression:
    assert member.device is not None
    return member.step_time_model or step_time_regression(member.device, timings.batch)


def is_last_an_outlier(member: AgentRecord, timings: MemberTimings) -> bool:
    """Return whether the last step's time was far from its prediction."""
    ((batch, step_s),) = timings.latest_steps(1)
    return is_jump(step_s, _step_time_model(member, timings).predict(batch))


def has_step_time_jumped(member: AgentRecord, timings: MemberTimings) -> bool:
    """Return whether the last two measurements agree on a sudden change in step time."""
    if member.device is None:
        return False
    model = _step_time_model(member, timings)
    steps = timings.latest_steps(NUM_AGREEING)
    return is_consistent_jump([(step_s, model.predict(batch)) for batch, step_s in steps])


def is_consistent_jump(measured: Sequence[tuple[float, float]]) -> bool:
    """Return whether all (measured, predicted) pairs differ by a large and similar factor.

    >>> is_consistent_jump([(3.0, 1.0), (3.1, 1.0)]), is_consistent_jump([(3.0, 1.0), (1.0, 1.0)])
    (True, False)
    """
    ratios = [math.log(seconds / expected_s) for seconds, expected_s in measured]
    do_agree = max(ratios) - min(ratios) < JUMP_LOG_RATIO / 2
    are_far_off = min(map(abs, ratios)) > JUMP_LOG_RATIO
    return len(ratios) == NUM_AGREEING and do_agree and are_far_off
