"""Timed rounds, which the coordinator ends by its clock.

Between two exchanges, the ledger is idle and the global model stands still. Evaluations,
checkpoints and new groups use that model, while `fill_queues` keeps the agents training.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Mapping
from dataclasses import replace

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.timed_messages import OpenQueue
from coterie.leases import apportion
from coterie.planner.cost.timed_rounds import MIN_ROUND_S
from coterie.rounds.coordinator.decisions.measurements import should_probe_links
from coterie.rounds.coordinator.decisions.outlier_members import reprobe_left_out
from coterie.rounds.coordinator.decisions.quality_limits import is_plan_unsafe, limit_queues
from coterie.rounds.coordinator.decisions.replanning import announce_approximation
from coterie.rounds.coordinator.decisions.script_steps import is_at_barrier
from coterie.rounds.coordinator.decisions.timed_support import queue_batches
from coterie.rounds.coordinator.group.commit_queues import commit_and_close, end_round
from coterie.rounds.coordinator.group.evaluate_and_save import is_evaluation_due
from coterie.rounds.coordinator.group.fill_queues import fill_queues, num_unleased
from coterie.rounds.coordinator.group.kept_samples import assign_kept_chunks, forget_transfers
from coterie.rounds.coordinator.group.local_steps import rule_out_local_steps
from coterie.rounds.coordinator.group.regroup import newcomers
from coterie.rounds.coordinator.group.schedule import drain_rounds, expected_round_s
from coterie.rounds.coordinator.group.script_barriers import (
    blocking_scripts,
    dismiss_blocking_scripts,
    gather_scripts,
    pass_barrier,
)
from coterie.rounds.coordinator.protocols.synchronous import SynchronousRounds
from coterie.rounds.coordinator.state.agents import MAX_HARMLESS_SILENCE_S, STUCK_ROUNDS
from coterie.rounds.coordinator.waits import Steps, Wait
from coterie.sync.parser import parse

MAX_PAUSE_FRACTION = 0.02  # `auto` lengthens its rounds if their exchanges cost more than this.
MAX_STRETCH = 4.0  # of the planned length
LAST_STEPS_STRATEGY = "local-sgd(1)"  # All-reduce would need equal states of the optimizers.


class TimedRounds(SynchronousRounds):
    """Lets each agent train from a queue at its own speed, and commits their steps at intervals."""

    steps_in_lockstep = False
    pauses_to_evaluate = False
    trains_while_regrouping = True
    tolerates_wrong_estimates = True
    measures_own_exchange = True
    scripts_meet_at_barriers = True
    allows_trials = False  # The rounds already adapt to the measured exchange.

    # -- training ---------------------------------------------------------------------------------

    def batch_sizes(self, shares: Mapping[str, int]) -> Mapping[str, int]:
        return queue_batches(self._run, shares)

    def sample_shares(self, shares: Mapping[str, int]) -> Mapping[str, int]:
        # Agents take different numbers of steps, so their speeds count and not their batch sizes.
        members = self._run.membership.members
        speeds = {}
        for name in sorted(shares.keys() & members.keys()):
            device = members[name].device
            if device is not None:
                speeds[name] = device.samples_per_s(shares[name])
        total_per_s = sum(speeds.values())
        return {name: math.ceil(1000 * speed / total_per_s) for name, speed in speeds.items()}

    def prepare_plan(self, shares: Mapping[str, int]) -> Steps:
        yield from self._open_queues(shares)  # The holders train while the group is formed.

    def synchronize_scripts(self) -> Generator[Wait, None, bool]:
        yield from dismiss_blocking_scripts(self._run)
        if not is_at_barrier(self._run):
            return False
        yield from pass_barrier(self._run)
        return True

    def train(self, shares: Mapping[str, int]) -> Steps:
        yield from self._train_round(shares, unless=self._has_urgent_work)

    def _has_urgent_work(self) -> bool:
        """Return whether the lifecycle has work that should not wait for the end of the round."""
        run = self._run
        return bool(
            run.membership.leaving_names
            or newcomers(run)
            or is_evaluation_due(run)
            or is_at_barrier(run)
            or blocking_scripts(run)
            or should_probe_links(run)  # A checkpoint may prevent it at the end of each round.
        )

    def train_for(self, shares: Mapping[str, int], seconds: float) -> Steps:
        run = self._run
        until_s = run.now_s + seconds
        while run.now_s < until_s and not self._is_cut_short():
            yield from self._train_round(shares, unless=lambda: run.now_s >= until_s)
        yield from commit_and_close(run)

    def tick(self) -> None:
        run = self._run
        if not (run.stop_reason or run.reached_limit()):
            reprobe_left_out(run)  # The plan is checked only between rounds, which may be long.

    def _open_queues(self, shares: Mapping[str, int]) -> Steps:
        """Let the agents that hold the model take local steps with these batch sizes."""
        run = self._run
        membership = run.membership
        queues = run.progress.queues
        strategy = run.planning.strategy
        assert strategy is not None
        if not run.progress.ledger.is_idle:  # The previous plan's rounds come first.
            yield from drain_rounds(run)
        if run.is_interrupted:
            return
        if not queues.by_agent:
            queues.round_began_s = run.now_s
        queues.shares = shares
        queues.strategy = run.progress.issued_strategy = repr(strategy)
        membership.has_equal_optimizers = False
        announce_approximation(run, strategy, len(shares))
        version = membership.group.version
        without_queue = shares.keys() - queues.by_agent.keys()
        for name in sorted(membership.up_to_date & without_queue):
            device = membership.members[name].device
            assert device is not None
            queue = queues.open(name, version, device.samples_per_s(shares[name]))
            order = OpenQueue(group_version=version, queue=queue.id, strategy=queues.strategy)
            run.outbox.send(name, order)
        limit_queues(run)
        forget_transfers(run, membership.members)
        assign_kept_chunks(run)
        fill_queues(run)

    def _train_round(self, shares: Mapping[str, int], unless: Callable[[], bool]) -> Steps:
        """Let the agents train until their round is due, and commit it.

        If `unless` becomes true earlier, the round stays open, and the next call continues it.
        """
        run = self._run
        if run.job.script and is_plan_unsafe(run):  # Its loops can change protocols only together.
            rule_out_local_steps(run, "local steps would cost this script quality")
        yield from self._open_queues(shares)
        queues = run.progress.queues
        yield Wait(
            lambda: self._is_cut_short() or self._is_round_due() or unless(),
            "agents to finish their rounds",
            lambda: [name for name, queue in queues.by_agent.items() if queue.num_waiting],
            expected_s=STUCK_ROUNDS * expected_round_s(run),
            is_group_work=True,
        )
        if not self._is_cut_short() and self._is_round_due():
            yield from end_round(run)

    def _is_cut_short(self) -> bool:
        run = self._run
        return run.is_interrupted or bool(run.reached_limit()) or run.is_epoch_end_awaited

    def _is_round_due(self) -> bool:
        run = self._run
        queues = run.progress.queues
        if any(queue.has_failed or queue.awaits_round for queue in queues.by_agent.values()):
            return True
        if not queues.num_trained:
            return False
        if not queues.num_waiting or run.is_save_requested:
            return True
        left_s = (num_unleased(run) + queues.num_waiting) / queues.samples_per_s
        if left_s < queues.exchange_s:
            return False  # The last exchange would have to wait for this one.
        # The agents finish their current steps first.
        if queues.num_trained + sum(queues.shares.values()) >= queues.max_round_samples:
            return True
        length_s = self._round_length_s()
        # The last rounds halve the remaining time, so that the agents end close to each other.
        return run.now_s >= queues.round_began_s + min(length_s, max(left_s, length_s / 4))

    def _round_length_s(self) -> float:
        """Return the planned length of a round, which `auto` adapts to the measured exchanges."""
        planning = self._run.planning
        queues = self._run.progress.queues
        assert planning.strategy is not None
        planned_s = planning.strategy.steps_per_sync * queues.step_s
        if planning.requested_strategy:
            return planned_s
        for_pause_s = min(MAX_STRETCH * planned_s, queues.pause_s / MAX_PAUSE_FRACTION)
        return max(planned_s, for_pause_s, MIN_ROUND_S)

    # -- evaluations ------------------------------------------------------------------------------

    def is_model_unchanged(self) -> bool:
        # Local steps reach the global model only when a round ends, which may take minutes.
        num_scored = self._run.results.num_scored_samples or 0
        return self._run.progress.ledger.num_samples == num_scored

    def record_evaluation(self, scores: messages.Scores) -> None:
        # Only the evaluating agents have paused.
        fraction = (1 + len(scores.helpers)) / len(self._run.membership.group.members)
        self._run.note_evaluation(fraction * scores.seconds)

    # -- failures ---------------------------------------------------------------------------------

    def is_silence_harmless(self, name: str, silence_s: float) -> bool:
        queues = self._run.progress.queues
        has_broken_link = self._run.membership.abort_reported_at_s is not None
        if has_broken_link or queues.is_closing or silence_s > MAX_HARMLESS_SILENCE_S:
            return False
        # The other agents keep training for as long as their queues hold samples.
        num_own = queues.by_agent[name].num_waiting if name in queues.by_agent else 0
        return queues.num_waiting > num_own

    def is_stuck_agent_blocking(self, are_others_stuck: bool, is_another_idle: bool) -> bool:
        if not are_others_stuck:
            return True  # They keep training, but cannot commit their steps.
        return is_another_idle

    # -- stopping ---------------------------------------------------------------------------------

    def prepare_last_steps(self) -> Steps:
        """Change to fixed rounds, because only those give all loops SIGTERM in the same step."""
        run = self._run
        membership = run.membership
        plan = run.planning.plan
        assert plan is not None
        has_handler = any(each.heartbeat.handles_sigterm for each in membership.members.values())
        if not (has_handler and run.stop_reason) or run.is_suspending or run.reached_limit():
            return
        yield from gather_scripts(run, unless=lambda: membership.is_aborted)
        if membership.is_aborted:
            return
        planned = {name: plan.shares.get(name, 1) for name in membership.group.members}
        shares = apportion(run.job.batch, planned)
        run.planning.plan = replace(plan, strategy=repr(parse(LAST_STEPS_STRATEGY)), shares=shares)
