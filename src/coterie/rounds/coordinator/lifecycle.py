"""The stages of a run in order: gather agents, measure, plan, train, save and finish.

Each `yield` hands the coordinator a condition to wait for, and the code continues once it holds. An
agent may be lost during any wait, and `is_aborted` then ends that wait.

Timeouts measure silence. An agent that is loading, building its task or sending heartbeats is only
slow.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator

from coterie.cluster.back_off import FIRST_WAIT_S
from coterie.cluster.transport.connection.silence import silence_limit_s
from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.messages import SERVER
from coterie.errors import JobError, JoinError, StrategyError, TrainingError
from coterie.planner.listing import format_names
from coterie.rounds.coordinator.decisions.guesses import begin_probing, with_memory_share
from coterie.rounds.coordinator.decisions.measurements import should_probe_links
from coterie.rounds.coordinator.decisions.replanning import (
    FIRST_CAUSE,
    decide_plan,
    is_everyone_working,
    log_decision_outcome,
    replan_if_better,
    withdraw_unsafe_guesses,
)
from coterie.rounds.coordinator.early_start import is_long_alone, may_skip_stragglers, start_early
from coterie.rounds.coordinator.group.commit_queues import close_queues, commit_and_close, end_round
from coterie.rounds.coordinator.group.divergence import check_final_model, go_back_if_diverged
from coterie.rounds.coordinator.group.evaluate_and_save import (
    end_epoch,
    evaluate,
    is_copy_due,
    is_epoch_end_due,
    is_evaluation_due,
    is_save_due,
    request_checkpoint,
    request_copy,
    run_comparisons,
    take_last_loss,
)
from coterie.rounds.coordinator.group.move_main_process import move_if_due
from coterie.rounds.coordinator.group.regroup import (
    admit_newcomers,
    choose_transport,
    fall_back_to_checkpoint,
    form_group,
    match_group_to_plan,
    newcomers,
    recover_group,
    replace_server,
    reprobe_links,
)
from coterie.rounds.coordinator.group.schedule import drain_rounds
from coterie.rounds.coordinator.group.script_barriers import finish_queued_steps
from coterie.rounds.coordinator.group.strategy_trials import find_alternative, run_trial
from coterie.rounds.coordinator.group.survey_links import survey_all
from coterie.rounds.coordinator.main_process import complete_output, lacks_final_files
from coterie.rounds.coordinator.state.agents import ABSENCE_LIMIT_S, EVICT_AFTER_S, Liveness
from coterie.rounds.coordinator.state.membership import GroupMembership
from coterie.rounds.coordinator.state.run_report import log_final, progress_report
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.user_scripts import stop_scripts
from coterie.rounds.coordinator.waits import Steps, Wait
from coterie.runs.log import events

COMPARISON_FRACTIONS = (0.0, 0.2, 0.6, 0.8)  # the points of the run at which baselines are measured
RECONNECT_TIMEOUT_S = 5.0  # and some round trips, until a restarted coordinator gives up on agents
PROBE_GRACE_S = 0.5  # extra probing time for agents that are almost as fast as the first
STRAGGLER_GRACE_S = 2.0  # An agent that misses the first group has to receive the state.
GOODBYE_TIMEOUT_S = 3.0
CLOSING_TIMEOUT_S = 300.0  # for simulators, which may have to return their licences


def run_lifecycle(run: Run) -> Steps:
    """Run all stages, or continue the run of a coordinator that was killed."""
    stages = gather_agents, survey_all, replace_unsafe_guesses, form_first_group, make_first_plan
    for stage in (reconnect_members,) if run.membership.is_reconnecting else stages:
        if not (run.stop_reason or run.progress.script_end_reason):
            yield from stage(run)
    fractions = COMPARISON_FRACTIONS if run.job.baselines else ()
    comparisons_due = [at for at in fractions if at >= run.fraction()]
    is_finished = was_finished(run)
    while not is_finished:
        yield from train(run, comparisons_due)
        is_finished = yield from save_final_state(run)
    yield from call_sigterm_handlers(run)
    yield from finish(run)


def train(run: Run, comparisons_due: list[float]) -> Steps:
    """Train until a limit is reached or the run is stopped, while agents come and go."""
    membership = run.membership
    while (membership.is_aborted and run.has_begun) or not (run.stop_reason or run.reached_limit()):
        if membership.is_aborted:
            yield from recover_group(run)
        elif membership.leaving_names:
            yield from save_for_leaving_agents(run)
        elif newcomers(run):
            yield from admit_newcomers(run)
        elif run.planning.waiting_reason:
            yield from wait_for_others(run)
        elif comparisons_due and run.fraction() >= comparisons_due[0] and is_everyone_working(run):
            comparisons_due.pop(0)
            yield from run_comparisons(run)
        elif run.is_epoch_end_awaited:
            yield from end_epoch(run)
        elif is_evaluation_due(run):
            yield from evaluate(run, may_train=True)
        elif is_save_due(run):
            yield from run.rounds.prepare_checkpoint()
            request_checkpoint(run)
        elif is_copy_due(run):
            request_copy(run)
        else:
            yield from train_next_block(run)


# -- before the first round ----------------------------------------------------------------------


def gather_agents(run: Run) -> Steps:
    """Wait until the agents with which training begins are measured."""
    for stage in () if (yield from start_early(run)) else (wait_for_agents, probe_devices):
        if not (run.stop_reason or run.progress.script_end_reason):
            yield from stage(run)


def probe_devices(run: Run) -> Steps:
    """Wait for the agents' profiles. Slow agents time fewer steps."""
    members = run.membership.members
    begin_probing(run)

    def missing() -> list[str]:
        return [name for name, member in members.items() if member.device is None]

    def wait_for_all(unless: Callable[[], bool]) -> Wait:
        return Wait(
            lambda: bool(run.stop_reason) or not missing() or unless(),
            "agents to time their steps",
            missing,
        )

    def can_others_join_later() -> bool:
        """Return whether a pool's job lacks only optional agents that still build the task."""
        has_enough = len(members) - len(missing()) >= run.num_agents
        return (
            run.job.agents.in_pool and has_enough and not any(members[n].ready for n in missing())
        )

    yield wait_for_all(unless=lambda: len(missing()) < len(members))
    until_s = run.now_s + PROBE_GRACE_S
    yield wait_for_all(unless=lambda: run.now_s >= until_s)
    for name in () if can_others_join_later() else missing():
        run.outbox.send(name, messages.EndProbe())
    until_s = run.now_s + STRAGGLER_GRACE_S

    def can_begin() -> bool:
        is_overdue = run.now_s >= until_s and all(map(run.is_remote, missing()))
        if is_overdue and may_skip_stragglers(run) and is_long_alone(run):
            return True
        return can_others_join_later()

    yield wait_for_all(unless=can_begin)
    if not members:
        run.is_model_lost = run.job.agents.in_pool  # It starts again, and waits for other agents.
        raise TrainingError(
            "All agents have left before their speed was measured."
            if run.has_agent_left
            else "All agents have failed before their speed was measured. See their logs in the "
            "run folder."
        )


def replace_unsafe_guesses(run: Run) -> Steps:
    """Measure all agents after all, if the first plan turns out not to have timed rounds."""
    for member in run.membership.members.values():  # Later agents may share its memory.
        member.device = member.device and with_memory_share(run, member.device)
    if withdraw_unsafe_guesses(run, newcomers(run)):
        yield from probe_devices(run)
        yield from survey_all(run)


def form_first_group(run: Run) -> Steps:
    """Form a group of all measured agents, which hold the same parameters."""
    membership = run.membership
    surveyed = newcomers(run) or sorted(membership.members)
    if run.job.is_queued_script:  # The earliest agent has run the set-up as the main process.
        surveyed = [name for name in membership.members if name in surveyed]
    yield from choose_transport(run, surveyed)
    membership.up_to_date = membership.members.keys() & surveyed
    yield from form_group(run, surveyed, at_once=False)


def make_first_plan(run: Run) -> Steps:
    """Decide on the first plan, and start the run's clock."""
    requested = run.planning.requested_strategy
    quorum = requested.exchange.quorum if requested else 0
    if quorum > run.num_agents:  # count all agents, since some may be lost already
        raise StrategyError(
            f"The quorum of {requested} needs {quorum} agents, but the job has {run.num_agents}. "
            "Lower the quorum, or start more agents."
        )
    run.training_began_s = run.now_s
    _restart_intervals(run)
    assert run.layout is not None
    sources = {"sources": run.task_sources} if run.task_sources else {}
    run.outbox.log(events.ModelLayout(names=run.layout.names, shapes=run.layout.shapes, **sources))
    run.outbox.log(events.Ledger(**run.progress.ledger.to_event()))
    decide_plan(run, FIRST_CAUSE)
    yield from match_group_to_plan(run)


def _restart_intervals(run: Run) -> None:
    """Count the intervals of checkpoints, evaluations and replanning from now."""
    run.results.last_saved_s = run.results.last_scored_s = run.now_s
    run.results.last_scored_epoch = run.progress.ledger.num_whole_epochs_learned
    run.planning.last_replan_check_s = run.now_s


def reconnect_members(run: Run) -> Steps:
    """Wait for the agents of a killed coordinator to report their last rounds.

    An agent that is computing reports only afterwards, but its heartbeats show that it is alive.
    """
    membership = run.membership
    ledger = run.progress.ledger
    run.training_began_s = run.now_s - run.elapsed_before_s
    _restart_intervals(run)

    def with_state() -> set[str]:
        return {name for name, member in membership.members.items() if member.has_state}

    def missing() -> set[str]:
        awaited = set(membership.group.members) - membership.reported_dead
        server = {SERVER} if membership.server.is_missing else set()
        return (awaited - membership.members.keys()) | server

    # An interrupted run also waits, because its agents hold the state that it must save.
    latency_s = max((link.latency_s for link in run.measurements.links.values()), default=0.0)
    timeout_s = silence_limit_s(2 * latency_s, RECONNECT_TIMEOUT_S)
    yield Wait(lambda: not missing(), "agents to reconnect", missing, timeout_s=timeout_s)
    membership.is_reconnecting, membership.up_to_date = False, with_state()
    membership.survey.is_active = True
    if membership.server.is_missing and SERVER not in membership.reported_dead:
        replace_server(run, f"not connected within {timeout_s:.0f} s")
    if was_finished(run):
        return
    rounds = (membership.members[name].last_round for name in membership.up_to_date)
    newest_round = max(rounds, default=-1)
    if membership.up_to_date and not run.rounds.commits_in_order:
        newest_round = ledger.committed  # The numbers of their rounds cannot be compared.
    if newest_round < ledger.committed:
        run.is_model_lost = True
        raise TrainingError(
            f"No agent that holds round {ledger.committed} reconnected within "
            f"{timeout_s:.0f} s (agents with a model: "
            f"{', '.join(sorted(membership.up_to_date)) or 'none'}). Resume from a checkpoint."
        )
    membership.abort("the coordinator was restarted")


def was_finished(run: Run) -> bool:
    """Return whether the previous coordinator had trained, evaluated and saved everything."""
    ledger = run.progress.ledger
    is_saved = ledger.is_idle and run.results.last_saved_round == ledger.committed
    return is_saved and _is_scored(run) and run.training_began_s > 0 and bool(run.reached_limit())


def _is_scored(run: Run) -> bool:
    """Return whether the last round was evaluated. Scripts evaluate by themselves."""
    results = run.results
    scored_round = results.scores.round if results.scores and not results.has_lost_best else -1
    if run.shares_rollouts and run.reached_goal() and not results.has_lost_best:
        return True  # The run delivers the snapshot that has reached it.
    has_trained_since = results.num_scored_samples not in (None, run.progress.ledger.num_samples)
    if has_trained_since and not run.rounds.commits_in_order:
        return False  # A round with a lower number may have been committed later.
    return run.job.script is not None or scored_round >= run.progress.ledger.committed


# -- training ------------------------------------------------------------------------------------


def train_next_block(run: Run) -> Steps:
    """Improve the plan if possible, issue the next block, and wait until another one is due."""
    if run.job.script is not None:
        have_scripts_met = yield from run.rounds.synchronize_scripts()
        if have_scripts_met:
            return  # Agents may have come or gone meanwhile.
    go_back_if_diverged(run)
    if is_epoch_end_due(run):
        yield from evaluate(run)
        return
    has_replanned = replan_if_better(run)
    if should_probe_links(run):
        yield from reprobe_links(run)
        has_replanned = replan_if_better(run) or has_replanned
    if has_replanned:
        yield from match_group_to_plan(run)
    yield from move_if_due(run)
    if alternative := find_alternative(run):
        yield from run_trial(run, alternative)
    if run.is_interrupted:
        return
    assert run.planning.plan is not None
    yield from run.rounds.train(run.planning.plan.shares)


# -- the end -------------------------------------------------------------------------------------


def save_final_state(run: Run) -> Generator[Wait, None, bool]:
    """Evaluate and save the final state. Return False if a failure left work to redo."""
    membership = run.membership
    results = run.results
    ledger = run.progress.ledger
    if not run.has_begun:
        return True
    if run.reached_goal():  # The run delivers the model that has reached it.
        close_queues(run, run.progress.queues.by_agent)
    yield from finish_queued_steps(run)
    yield from commit_and_close(run)
    yield from drain_rounds(run)
    if not (run.is_interrupted or _is_scored(run)):
        yield from evaluate(run)
    yield Wait(  # chunks of an earlier state could be mistaken for the final one
        lambda: membership.is_aborted or results.partial_checkpoint is None,
        "agents to send an earlier state",
        lambda: results.missing_members,
    )
    if membership.is_aborted:
        return False
    yield from take_last_loss(run)
    check_final_model(run)
    request_checkpoint(run, is_final=not run.is_interrupted)
    results.keeps_final_state = run.job.script is not None
    yield Wait(
        lambda: membership.is_aborted or results.is_saved,
        "agents to send their state",
        lambda: results.missing_members,
    )
    if membership.is_aborted or not (run.stop_reason or run.reached_limit()):
        return False
    return results.last_saved_round >= ledger.committed  # a lost agent may have held later rounds


def call_sigterm_handlers(run: Run) -> Steps:
    """Give SIGTERM to the scripts of a stopped run, and a few more steps in which to notice it."""
    yield from run.rounds.prepare_last_steps()
    plan = run.planning.plan
    progress = run.progress
    if plan is None or progress.script_end_reason or not run.send_sigterm():
        return
    yield from run.rounds.train_last_steps(plan.shares)


def finish(run: Run) -> Steps:
    """Log the results, and have all agents leave."""
    members = run.membership.members
    suspects = run.membership.suspects
    log_decision_outcome(run)
    run.progress.ledger.finalize()
    log_final(run)
    if run.has_begun:  # Until then, a resumed run would report step 0.
        run.outbox.log(progress_report(run))
    if run.final_failure:
        run.failure = run.final_failure
        run.outbox.log(events.Error(text=run.failure, traceback=run.failure_traceback))
    run.is_ending = True
    if run.job.script is None:
        run.send_to_all(run.stop_message())
        until_s = run.now_s + (CLOSING_TIMEOUT_S if run.simulator else GOODBYE_TIMEOUT_S)
        yield Wait(lambda: not members or run.now_s > until_s, "agents to leave", lambda: members)
        return
    if run.is_suspending and not run.progress.script_end_reason:
        run.send_to_all(messages.Dismissal())
        return
    is_interrupted = run.stop_message().signal is not None
    stop_scripts(run)
    for name in [name for name, member in members.items() if member.ready is None]:
        del members[name]  # it has just connected, and has nothing to save

    def alive() -> list[str]:
        """Return the scripts that still run. They may take any time to evaluate and save."""
        states = {name: agent.detector.liveness(run.now_s) for name, agent in suspects.items()}
        return [*members, *(name for name, state in states.items() if state is Liveness.ALIVE)]

    yield Wait(lambda: not alive(), "scripts to end", alive)
    complete_output(run)
    has_ended = run.progress.script_end_reason or run.has_final_weights(run.progress.main_agent)
    run.has_script_finished = bool(run.progress.script_end_reason if is_interrupted else has_ended)
    is_lost = not has_ended if run.job.is_queued_script else lacks_final_files(run)
    if is_lost and not run.stop_reason:
        fall_back_to_checkpoint(run, "The script's main process was lost after the last step")


AUTO_RESUME_WAIT_S = 20.0  # an automatic resume stops waiting for agents after this much silence


def wait_for_agents(run: Run) -> Steps:
    """Wait until enough agents have built the task, and a needed server is connected."""
    membership = run.membership
    began_s = run.now_s

    def has_enough() -> bool:
        if len(membership.members) < run.num_agents and not run.is_auto_resumed:
            return False
        num_ready = sum(member.ready is not None for member in membership.members.values())
        if not (run.is_auto_resumed and num_ready):
            return num_ready >= run.num_agents or (may_skip_stragglers(run) and is_long_alone(run))
        # After a loss, some agents may never return.
        silent_since_s = max(began_s, membership.last_sign_s(*_late_agents(membership)))
        return num_ready >= run.num_agents or run.now_s > silent_since_s + AUTO_RESUME_WAIT_S

    def has_ended() -> bool:
        return bool(run.stop_reason or run.progress.script_end_reason)

    def describe_absent() -> str:
        known = {*membership.members, *membership.loading_names, *(run.own_agents or ())}
        num_absent = min(run.num_agents - len(known), run.job.agents.remote)
        return f"{num_absent} more must join from another machine" if num_absent > 0 else ""

    yield Wait(
        lambda: has_ended() or (has_enough() and not membership.server.is_missing),
        f"{run.num_agents} agent{'' if run.num_agents == 1 else 's'} to build the task",
        lambda: _late_agents(membership),
        expected_s=math.inf if run.job.is_queued_script else 0.0,  # It may train by itself.
        timeout_s=run.job.agents.patience_s,
        get_note=describe_absent,
    )
    if not has_ended() and (membership.server.is_missing or not has_enough()):
        raise JoinError(_missing_text(run))


def _late_agents(membership: GroupMembership) -> list[str]:
    """Return the agents that are still loading or building the task, and a missing server."""
    building = [name for name, member in membership.members.items() if member.ready is None]
    server = [SERVER] if membership.server.is_missing else []
    return [*membership.loading_names, *building, *server]


def _missing_text(run: Run) -> str:
    """Explain which agents are missing when a run cannot start."""
    membership = run.membership
    timeout_s = run.job.agents.join_timeout_s
    if membership.server.is_missing:
        return (
            f"The parameter server did not start within {timeout_s:g} s. Check the run's log, or "
            "raise `agents.join_timeout_s`."
        )
    ready = sorted(name for name, member in membership.members.items() if member.ready is not None)
    late = _late_agents(membership)
    late_text = f"{format_names(late)} did not build the task. " if late else ""
    return (
        f"Only {len(ready)} of {run.num_agents} agents were ready within {timeout_s:g} s "
        f"({', '.join(ready) or 'none'}). {late_text}{run.job.remedy_for_missing_agents}"
    )


def wait_for_others(run: Run) -> Steps:
    """Save a checkpoint and wait for more agents, because the connected ones cannot train alone."""
    yield from commit_and_close(run)
    yield from drain_rounds(run)
    if run.membership.is_aborted:
        return
    if run.progress.ledger.next_round - 1 > run.results.last_saved_round:
        request_checkpoint(run)
    timeout_s = _patience_for_others_s(run)
    reason = run.planning.waiting_reason
    limit = "" if run.job.agents.in_pool else f" up to {timeout_s:g} s"
    text = f"Waiting{limit} for other agents. {reason}"
    run.outbox.log(events.RunWarning(text=text))

    for back_off in run.membership.back_offs.values():  # nobody else can be delayed by them now
        back_off.until_s = min(back_off.until_s, run.now_s + FIRST_WAIT_S)

    def can_continue() -> bool:
        has_changed = newcomers(run) or run.membership.leaving_names
        return run.is_interrupted or bool(run.reached_limit() or has_changed)

    def joining() -> list[str]:
        members = run.membership.members
        unmeasured = [name for name, member in members.items() if member.device is None]
        return [*run.membership.loading_names, *unmeasured, *run.membership.survey.measuring_names]

    yield Wait(can_continue, "other agents", joining, timeout_s=timeout_s)
    if not can_continue():
        raise JobError(reason)


def _patience_for_others_s(run: Run) -> float:
    membership = run.membership
    timeout_s = run.job.agents.patience_s
    if membership.absent or any(map(run.is_remote, membership.suspects)):
        return max(timeout_s, ABSENCE_LIMIT_S)
    # A silent agent is restarted only after it has been evicted.
    return timeout_s + (EVICT_AFTER_S if membership.suspects else 0.0)


def save_for_leaving_agents(run: Run) -> Steps:
    """Finish the issued rounds and save, and then dismiss the agents that got SIGTERM.

    The others may be about to get the signal too, so a checkpoint is saved even if they could
    continue. A failure or a stop of the whole run takes precedence.
    """
    results = run.results

    def wait_until_saved() -> Wait:
        return Wait(
            lambda: run.is_interrupted or results.is_saved,
            "agents to send their state",
            lambda: results.missing_members,
        )

    queues = run.progress.queues
    staying = queues.by_agent.keys() - run.membership.leaving_names
    if staying and queues.num_held:  # They keep training, and repeat the others' later steps.
        yield from end_round(run)
        if not run.membership.is_aborted:
            close_queues(run, sorted(queues.by_agent.keys() - staying))
    else:
        yield from commit_and_close(run)
    yield from drain_rounds(run)
    yield wait_until_saved()
    if not run.is_interrupted and run.progress.ledger.next_round - 1 > results.last_saved_round:
        request_checkpoint(run)
        yield wait_until_saved()
    if run.is_interrupted or (run.job.is_queued_script and run.reached_limit()):
        return
    for name in run.membership.leaving_names:
        run.dismiss(name)
    if not run.membership.members:
        fall_back_to_checkpoint(run, "All agents have left after SIGTERM")
