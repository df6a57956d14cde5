"""The work between rounds: baselines, evaluations, checkpoints, standby copies and epoch ends.

While one agent trains alone, a standby copy of its model lets an idle agent take over. The copy
stays in the coordinator's memory until it is needed. Steps since the copy are trained again.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_offers import OfferWeights
from coterie.config.best_metric import best_metric_of
from coterie.config.language_model import LanguageModelSpec
from coterie.planner.cost.communication import BACKWARD_FRACTION
from coterie.planner.cost.goodput import equal_shares_for
from coterie.planner.partition.evaluation import divide_evaluation
from coterie.rounds.coordinator.decisions.measurements import update_estimates
from coterie.rounds.coordinator.decisions.simulators import (
    evaluation_limit_s,
    evaluation_players,
    has_adaptive_evaluation,
)
from coterie.rounds.coordinator.group.commit_queues import commit_and_close
from coterie.rounds.coordinator.group.frozen_weights import send_files
from coterie.rounds.coordinator.group.schedule import drain_rounds, group_world, wanted_weights
from coterie.rounds.coordinator.state.agents import Liveness
from coterie.rounds.coordinator.state.progress import AwaitedBest, PartialCheckpoint
from coterie.rounds.coordinator.state.run_report import log_final
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.sample_ledger import SampleLedger
from coterie.rounds.coordinator.state_cost import (
    chunk_sizes_bytes,
    estimate_copy_cost,
    estimate_state_cost,
    has_large_state,
    has_large_weights,
    lacking_frozen_bytes,
    weights_helpers,
)
from coterie.rounds.coordinator.waits import Steps, Wait
from coterie.runs.checkpoints.checkpoint import DIGEST_VERSION, describe_layout
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.checkpoints.failure_rate import checkpoint_interval_s, failures_per_s
from coterie.runs.limits import NOT_EVALUATED, NOT_TRAINED
from coterie.runs.log import events

MAX_EVALUATION_FRACTION = 0.02  # the largest share of time for evaluations within an epoch
EVALUATION_INTERVAL_S = 60.0  # between evaluations within an epoch
# Skip such an evaluation if the epoch ends within this part of the interval.
NEAR_END_FRACTION = 0.25
MAX_SENDING_FRACTION = 0.25  # the largest share of time in which checkpoints occupy the links
MAX_UPLOAD_S = 2.0  # for all agents' states, which the end of a run waits for
MAX_DIVIDED_BATCHES = 100_000  # Their bounds have to fit into one message.
COMPARISON_S = 2.5  # baselines are measured briefly and repeatedly, because speeds vary


def run_comparisons(run: Run) -> Steps:
    """Measure the job's baselines: each agent alone, and equal shares."""
    yield from commit_and_close(run)
    yield from drain_rounds(run)
    yield from _learn_from_reports(run)
    for arm in run.job.baselines:
        if run.is_interrupted:
            break
        yield from (measure_solo(run) if arm == "solo" else measure_equal_shares(run))
    yield from _learn_from_reports(run)  # Other batch sizes reveal the fixed cost of a step.
    if not run.membership.is_aborted:  # otherwise the recovery restarts the measurement
        run.measurements.throughput.begin("ours", run.planning.decisions[-1].number)


def _learn_from_reports(run: Run) -> Steps:
    """Update the estimates from all agents' reports, before the batch sizes change."""
    yield from run.rounds.wait_for_losses()
    if not run.is_interrupted:
        update_estimates(run)
    run.measurements.member_timings.clear()


def measure_solo(run: Run) -> Steps:
    """Have every agent train a copy of the model alone, on the whole batch."""
    measurements = run.measurements
    membership = run.membership
    measurements.throughput.begin("solo", 0)
    rounds_before = {n: flow.num_rounds for n, flow in measurements.solo_throughput.items()}
    seconds = COMPARISON_S / 2
    run.send_to_group(
        messages.ProbeSteps(batch_sizes=(run.job.batch,), seconds=seconds, is_baseline=True)
    )
    began_s = run.now_s

    def missing() -> list[str]:
        """Return the agents that are still measuring, without those that were lost."""
        members = (n for n in membership.group.members if n in membership.up_to_date)
        solo = measurements.solo_throughput
        return [
            n for n in members if n not in solo or solo[n].num_rounds <= rounds_before.get(n, 0)
        ]

    yield Wait(lambda: not missing(), "agents to time their steps alone", missing)
    run.progress.non_training_times.append((began_s, run.now_s))
    present = [name for name in membership.group.members if name in membership.members]
    solo_per_s = sum(map(measurements.solo_per_s, present))
    run.outbox.log(events.Baseline(arm="solo", per_s=solo_per_s, seconds=seconds))


def measure_equal_shares(run: Run) -> Steps:
    """Train with equal shares for a while, at the pace of the slowest agent."""
    assert run.planning.strategy is not None
    run.measurements.throughput.begin("equal", 0)
    shares = equal_shares_for(group_world(run), run.planning.strategy)
    yield from run.rounds.train_for(shares, COMPARISON_S)
    flow = run.measurements.throughput.by_arm["equal"]
    run.outbox.log(events.Baseline(arm="equal", per_s=flow.samples_per_s, seconds=flow.seconds))


def is_evaluation_due(run: Run) -> bool:
    """Return whether to evaluate: every `score_every` epochs, and each minute of a long one.

    Scripts evaluate by themselves.
    """
    if run.job.script is not None:
        return False
    num_epochs = run.progress.ledger.num_whole_epochs_learned
    if run.results.has_lost_best or is_score_due_after(run, num_epochs):
        return True
    if run.job.has_patience:  # Timed evaluations would make a slower machine stop sooner.
        return False
    if run.simulator:  # Its evaluations follow the steps of training.
        return False
    if run.rounds.is_model_unchanged():
        return False
    since_s = run.now_s - run.results.last_scored_s
    if since_s < EVALUATION_INTERVAL_S:
        return False
    cost_s = run.results.scores.seconds if run.results.scores else _guess_evaluation_s(run)
    interval_s = max(EVALUATION_INTERVAL_S, cost_s / MAX_EVALUATION_FRACTION)
    return since_s >= interval_s and _until_epoch_scores_s(run) > NEAR_END_FRACTION * interval_s


def _guess_evaluation_s(run: Run) -> float:
    """Predict the time of the first evaluation on the fastest agent."""
    members = run.membership.members.values()
    times_s = (m.ready.num_test * m.device.per_sample_s for m in members if m.ready and m.device)
    return (1 - BACKWARD_FRACTION) * min(times_s, default=0.0)


def _until_epoch_scores_s(run: Run) -> float:
    """Predict the time from the issued rounds to the next end-of-epoch evaluation."""
    ledger = run.progress.ledger
    plan = run.planning.plan
    assert plan is not None
    num_epochs = run.results.last_scored_epoch + run.job.score_every - ledger.num_epochs_issued
    return num_epochs * ledger.num_train / plan.throughput_per_s


def is_score_due_after(run: Run, num_epochs: int) -> bool:
    """Return whether the model is to be evaluated after this many epochs."""
    if run.shares_rollouts and has_adaptive_evaluation(run):
        return False  # The agents evaluate during their rollouts.
    return num_epochs - run.results.last_scored_epoch >= run.job.score_every


def is_epoch_end_due(run: Run) -> bool:
    """Return whether agents must finish an epoch, to be evaluated, before the next one."""
    ledger = run.progress.ledger
    if run.job.script is not None or ledger.is_idle or not run.rounds.evaluates_after_rounds:
        return False
    is_new_epoch = ledger.next_epoch not in ledger.free
    return is_new_epoch and is_score_due_after(run, ledger.next_epoch)


def evaluate(run: Run, may_train: bool = False) -> Steps:
    """Evaluate the model. With `may_train`, the protocol may issue more rounds meanwhile."""
    if run.membership.is_aborted or not run.membership.group.members:
        return
    num_samples = run.progress.ledger.num_samples
    yield from run.rounds.evaluate(partial(_request_scores, run), may_train)
    run.results.awaited_evaluation = None
    if not run.membership.is_aborted:
        run.results.last_scored_s = run.now_s
        run.results.num_scored_samples = num_samples
        run.results.last_scored_epoch = run.progress.ledger.num_whole_epochs_learned


def _request_scores(run: Run) -> Wait:
    """Request an evaluation after the issued rounds, and return the wait for it."""
    world = run.world.subset(tuple(filter(run.speaks_for_all, run.membership.group.members)))
    fastest = min(world.devices, key=lambda d: (d.per_sample_s, d.name)).name
    evaluator = min(d.name for d in world.devices) if run.job.deterministic else fastest
    results = run.results
    old_scores = run.results.scores
    min_round = 0
    if run.rounds.commits_in_order:  # Scores of an earlier round answer an earlier request.
        min_round = run.progress.ledger.next_round - 1
    task = run.job.task
    has_start = isinstance(task, LanguageModelSpec) and task.evaluates_start and task.lora
    order = messages.Evaluate(
        group_version=run.membership.group.version,
        wanted=wanted_weights(run),
        bounds=_divide_evaluation(run, evaluator),
        includes_start=bool(has_start and not results.baseline),
        needs_baseline=not results.baseline,
        holds_best=can_best_wait(run),
        held_frozen=results.held_frozen,
        chunk_bytes=chunk_sizes_bytes(run, [evaluator])[evaluator],
    )
    if run.simulator:
        is_required = results.has_lost_best or run.reached_limit()
        sharing = {
            "players": evaluation_players(run),
            "is_optional": has_adaptive_evaluation(run) and not is_required,
            "max_s": evaluation_limit_s(run),
        }
        order = order.model_copy(update=sharing)
    results.awaited_evaluation = order
    evaluators = list(order.players or order.bounds) or [evaluator]
    for name in evaluators:
        run.outbox.send(name, order)

    def is_done() -> bool:
        if results.awaited_evaluation is None:  # It has ended without metrics.
            return True
        scores = results.scores
        return scores is not None and scores is not old_scores and scores.round >= min_round

    return Wait(
        lambda: run.membership.is_aborted or is_done(),
        "an agent to evaluate the model",
        lambda: evaluators,
        expected_s=2 * old_scores.seconds if old_scores else 3 * _guess_evaluation_s(run),
        is_group_work=True,
    )


def _divide_evaluation(run: Run, first: str) -> dict[str, tuple[int, ...]]:
    """Return each agent's test batches, or nothing if one agent should evaluate all of them."""
    scores = run.results.undivided_scores
    strategy = run.planning.strategy
    ready = run.membership.members[first].ready
    if ready is None or strategy is None or run.job.deterministic:
        return {}
    if run.membership.server.is_used or not strategy.exchange.has_consensus:
        return {}
    # The first agent would repeat the batches of a helper whose weights differ in any bit.
    drifted = run.membership.checks.drifted
    agents = run.job.agents
    trusts_all = agents.in_pool if agents.share_evaluation is None else agents.share_evaluation

    def is_trusted(name: str) -> bool:
        # The comparison of a user's own dataset may miss a file that native code reads.
        has_same_data = ready.score_batch_size or run.membership.members[name].receives_test
        return bool(trusts_all and run.job.share_data and has_same_data) or run.speaks_for_all(name)

    trusted = filter(is_trusted, run.membership.group.members)
    world = run.world.subset((first, *(name for name in trusted if not drifted & {name, first})))
    if scores and scores.batches:
        return divide_evaluation(world, first, *scores.batches, scores.seconds)
    if not 0 < ready.num_test <= MAX_DIVIDED_BATCHES * ready.score_batch_size:
        return {}
    bounds = (*range(0, ready.num_test, ready.score_batch_size), ready.num_test)
    return divide_evaluation(world, first, bounds, 0, _guess_evaluation_s(run))


def is_save_due(run: Run) -> bool:
    """Return whether a checkpoint is due and anything was trained since the last one."""
    results = run.results
    membership = run.membership
    has_news = run.progress.ledger.next_round - 1 > results.last_saved_round
    if results.partial_checkpoint is not None or not has_news:
        return False
    if run.is_save_requested:
        return True
    if run.progress.loss_watch.num_high:  # A diverged model must not replace a good checkpoint.
        return False
    since_s = run.now_s - results.last_saved_s
    if run.job.checkpoint_every_s != "auto":
        return since_s >= run.job.checkpoint_every_s
    if results.has_shrunk_since_save and len(membership.up_to_date) == 1:
        return True  # the only copy of the model
    rate_per_s = failures_per_s(
        membership.num_lost + membership.num_suspected, membership.total_work_s
    )
    num_members = len(membership.group.members)
    cost = estimate_state_cost(run)
    pause_s = results.last_save_pause_s or cost.pause_s
    interval_s = checkpoint_interval_s(pause_s, num_members, rate_per_s)
    return since_s >= max(interval_s, cost.send_s / MAX_SENDING_FRACTION)


def request_checkpoint(run: Run, is_final: bool = False, is_standby: bool = False) -> None:
    """Ask every agent for its state after the issued rounds, while training continues.

    A final checkpoint includes the end of the last epoch, except for scripts, which end their own
    epochs. A standby checkpoint is kept only in memory.
    """
    if not is_standby:
        run.results.last_saved_s = run.now_s
        run.results.has_shrunk_since_save = False
        run.is_save_requested = False
    group = run.membership.group
    after_round = run.progress.ledger.next_round - 1
    sender = _model_sender(run)
    savers = _saving_members(run, sender)
    meta = checkpoint_meta(run, after_round) | {"members": savers}
    run.progress.checkpoint_ledger = run.progress.ledger.copy()
    run.results.partial_checkpoint = PartialCheckpoint(
        len(savers) + 1,
        meta,
        is_standby=is_standby,
        began_s=run.now_s,
        group_version=group.version,
        model_sender=sender,
    )
    next_epoch = run.progress.ledger.next_epoch if is_final and run.job.script is None else None
    oldest_round = after_round if is_final or run.stop_reason else run.results.last_saved_round
    chunk_bytes = chunk_sizes_bytes(run, group.members)
    # Every state contains the trained weights, but not the frozen ones.
    helpers = weights_helpers(run, sender) if lacking_frozen_bytes(run) else []
    for name in sorted(set(group.members) - set(savers)):
        run.outbox.send(name, messages.FinishSync(group_version=group.version))
    for name in savers:
        request = messages.SendState(
            group_version=group.version,
            ticket=after_round,
            includes_model=name == sender,
            offers_weights=name in helpers,
            lists_pieces=not all(map(run.is_local, savers)),
            runs_on=is_final,
            oldest_round=None if is_standby else oldest_round,
            next_epoch=next_epoch,
            epoch_loss=run.progress.epoch_loss,
            epoch_scores=run.epoch_scores,
            held_frozen=run.results.held_frozen,
            chunk_bytes=chunk_bytes[name],
        )
        run.outbox.send(name, request)


def _saving_members(run: Run, sender: str) -> list[str]:
    """Return the agents whose states a checkpoint holds.

    Under the local steps that `auto` has chosen, each agent's optimizer differs, and uploading them
    can take long. An agent without a saved state resumes from another's, as a newcomer does.
    Until a script has ended, each state also holds the position of that agent's loop.
    """
    members = run.membership.group.members
    strategy = run.planning.strategy
    ready = agent.ready if (agent := run.membership.members.get(sender)) else None
    is_plain = ready and not (ready.needs_closure or ready.fixed_rounds or ready.sources)
    has_own_loops = run.job.script is not None and not run.progress.script_end_reason
    is_free = run.job.strategy == "auto" and run.rounds.exchanges_together and not has_own_loops
    differs = strategy and strategy.has_local_steps and strategy.worker_grouping is None
    is_shared = differs and strategy and strategy.exchange.has_consensus
    is_costly = has_large_state(run) or estimate_copy_cost(run).send_s > MAX_UPLOAD_S
    if is_plain and is_free and is_shared and is_costly:
        needed = sender, run.progress.main_agent
        return [name for name in members if name in needed or run.is_local(name)]
    return [*members]


def _model_sender(run: Run) -> str:
    """Prefer the agent whose model was evaluated, since the others may have different buffers."""
    members = run.membership.group.members
    evaluator = run.results.evaluator
    return evaluator if evaluator in members and run.speaks_for_all(evaluator) else members[0]


def checkpoint_meta(run: Run, after_round: int) -> dict[str, Any]:
    """Return the metadata that a checkpoint stores beside the agents' files."""
    ledger = run.progress.ledger
    layout = run.layout
    assert layout is not None
    ready = (member.ready for member in run.membership.members.values() if member.ready)
    data = run.first_ready[1].data if run.first_ready else None
    return {
        "round": after_round,
        **ledger.to_checkpoint(),
        "order_digest": next((each.order_digest for each in ready), None),
        "digest_version": DIGEST_VERSION,
        "layout": describe_layout(layout),
        "strategy": repr(run.planning.strategy),
        "members": list(run.membership.group.members),
        "metrics": run.results.scores.metrics if run.results.scores else {},
        "job": run.job.model_dump(by_alias=True, mode="json"),
        **({"data": data.model_dump(mode="json")} if data else {}),
    }


# -- the end of an epoch --------------------------------------------------------------------------


def end_epoch(run: Run) -> Steps:
    """Wait for the epoch's losses, and evaluate the model if the scheduler needs metrics."""
    ledger = run.progress.ledger
    progress = run.progress
    yield from drain_rounds(run)
    yield from run.rounds.wait_for_losses()
    if run.is_interrupted or not run.is_epoch_end_awaited:
        return  # a lost agent has freed samples of this epoch
    scores = run.results.scores
    is_scored = scores is not None and scores.round >= ledger.committed
    if run.schedule_follows == "scores" and not is_scored:
        yield from evaluate(run)
    if not run.membership.is_aborted:
        progress.take_epoch_loss(ledger.next_epoch - 1)


def take_last_loss(run: Run) -> Steps:
    """Collect the last epoch's loss at the end of the run, when all rounds are done."""
    if run.is_epoch_end_awaited and not run.is_interrupted:
        yield from run.rounds.wait_for_losses()
        run.progress.take_epoch_loss(run.progress.ledger.next_epoch - 1)


def can_best_wait(run: Run) -> bool:
    """Return whether an agent that trains alone may send best weights with its next copy.

    If that agent is lost, the run returns to the last copy and trains them again. Large weights
    cannot wait, because they would take memory meanwhile, and frozen ones would be sent twice.
    """
    is_copied = run.results.standby_copy is not None and bool(run.planning.left_out)
    return is_copied and not (has_large_weights(run) or run.rounds.holds_model_on_server)


def handle_scores(run: Run, name: str, scores: messages.Scores) -> None:
    """Log an agent's metrics, and await its weights if they are the best."""
    if not run.speaks_for_all(name):
        return
    results = run.results
    if run.simulator and not scores.metrics:
        request, results.awaited_evaluation = results.awaited_evaluation, None
        if request and not (request.is_optional or run.reached_goal()):
            text = NOT_EVALUATED if run.progress.ledger.num_steps else NOT_TRAINED
            run.outbox.log(events.RunWarning(text=text))
        return
    results.undivided_scores = scores if scores.batches else results.undivided_scores
    results.scores = scores
    results.evaluator = name
    results.has_lost_best = False
    run.rounds.record_evaluation(scores)
    figures = scores.model_dump(include={"round", "metrics", "seconds"})
    figures |= scores.model_dump(include={"helpers", "alone_s"}) if scores.helpers else {}
    results.baseline = scores.baseline or results.baseline
    figures["baseline"] = results.baseline or events.OPTIONAL
    figures["steps"] = scores.snapshot_steps or run.progress.ledger.num_steps
    num_epochs = run.progress.ledger.num_whole_epochs_learned
    run.patience[""].add(figures["steps"], scores.metrics)
    if scores.batch_losses:
        run.outbox.log(scores.batch_losses.event())
    run.outbox.log(events.Scores(**figures, epochs=num_epochs, member=name))
    if scores.has_best_weights:
        best = best_metric_of(
            run.job.best, run.job.task.scores if run.job.task else [*scores.metrics]
        )
        results.awaited_best = AwaitedBest(name, scores.round, scores.metrics[best.metric])
        for helper in () if run.is_ending or run.simulator else weights_helpers(run, name):
            version = run.membership.group.version
            order = OfferWeights(group_version=version, held_frozen=results.held_frozen)
            run.outbox.send(helper, order)


COPY_INTERVAL_S = 2.0
MAX_COPYING_FRACTION = 0.02  # limits the time spent on copies, and overrides the interval


def is_copy_due(run: Run) -> bool:
    """Return whether an agent trains alone beside idle ones, and the last copy is outdated."""
    results = run.results
    membership = run.membership
    is_alone = len(membership.group.members) == len(membership.up_to_date) == 1
    if not is_alone or results.partial_checkpoint is not None or not _idle_agents(run):
        return False
    if (copy := results.standby_copy) is None:
        return True
    interval_s = max(COPY_INTERVAL_S, results.copy_took_s / MAX_COPYING_FRACTION)
    has_news = run.progress.ledger.next_round - 1 > copy.meta["round"]
    return has_news and run.now_s >= results.last_copied_s + interval_s


def request_copy(run: Run) -> None:
    """Request the state after the issued rounds, without pausing training."""
    results = run.results
    results.last_copied_s = run.now_s
    if run.resume is None and run.progress.ledger.next_round == 1:
        # Training has not started, so idle agents already have this state.
        results.standby_copy = CheckpointData(0, {}, checkpoint_meta(run, 0))
        results.copy_took_s = sum(estimate_copy_cost(run))
    else:
        request_checkpoint(run, is_standby=True)


def _idle_agents(run: Run) -> list[str]:
    """Return the connected agents that could train alone, fastest first."""
    membership = run.membership
    outside = membership.members.keys() - set(membership.group.members)
    idle = (name for name in outside if membership.liveness(name, run.now_s) is Liveness.ALIVE)
    devices = [device for name in idle if (device := membership.members[name].device) is not None]
    able = [device for device in devices if device.max_batch > 0]
    return [device.name for device in sorted(able, key=lambda d: (d.per_sample_s, d.name))]


def find_successor(run: Run, without: str = "") -> str | None:
    """Return the idle agent that can continue from the copy, or None."""
    idle = [name for name in _idle_agents(run) if name != without]
    return idle[0] if idle and run.results.standby_copy is not None else None


def continue_from_copy(run: Run) -> list[str]:
    """Send the copy to an idle agent, and return the new group, which may be empty."""
    copy = run.results.standby_copy
    successor = find_successor(run)
    if copy is None or successor is None:
        return []
    progress = run.progress
    results = run.results
    number = copy.meta["round"]
    lost_members = run.membership.group.members
    num_lost = progress.ledger.num_steps
    progress.ledger.commit_up_to(number)  # their results are in the copy
    log_final(run)
    num_samples = progress.ledger.num_samples
    progress.ledger = SampleLedger.from_checkpoint(copy.meta, progress.ledger.num_train)
    progress.ledger.num_samples = num_samples  # throughput is measured from its growth
    progress.reported_rounds.clear()
    for name in lost_members:  # if they return, their state is obsolete
        run.membership.last_pids.pop(name, None)
    results.scores = None
    results.last_scored_epoch = min(results.last_scored_epoch, progress.ledger.num_epochs)
    results.last_saved_round = min(results.last_saved_round, number)
    num_steps = max(0, num_lost - copy.meta["num_steps"])
    text = (
        f"{successor} resumes from step {copy.meta['num_steps']:,}, and {num_steps:,} steps are "
        "lost"
    )
    run.outbox.log(events.Takeover(member=successor, resumed_round=number, text=text))
    send_files(run, successor, number, copy.files)
    return [successor]
