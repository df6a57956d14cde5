"""What fixed and timed rounds share: the whole group takes part in each exchange."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NoReturn

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.decisions.replanning import check_plan
from coterie.rounds.coordinator.group.commit_queues import close_queues, follow_new_group
from coterie.rounds.coordinator.group.local_steps import has_lost_local_steps, rule_out_local_steps
from coterie.rounds.coordinator.group.regroup import fall_back_to_checkpoint, restart_scripts
from coterie.rounds.coordinator.group.schedule import missing_reports, wait_for_issued_rounds
from coterie.rounds.coordinator.state.rounds import Rounds
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.waits import Steps, Wait


class SynchronousRounds(Rounds):
    """Rounds that the agents commit together, one after another."""

    exchanges_together = True
    commits_in_order = True
    holds_model_on_server = False
    evaluates_after_rounds = True

    def __init__(self, run: Run) -> None:
        self._run = run

    def request_reports(self) -> None:
        membership = self._run.membership
        request = messages.FinishSync(group_version=membership.group.version)
        for name in membership.group.members:
            if name in membership.members:
                self._run.outbox.send(name, request)

    def wait_for_losses(self) -> Steps:
        # One report commits a round, so those of the other agents may still be on their way.
        run = self._run
        missing = partial(missing_reports, run, run.progress.ledger.committed)
        yield Wait(
            lambda: run.is_interrupted or not missing(),
            "agents to report an epoch's losses",
            missing,
        )

    def evaluate(self, request_scores: Callable[[], Wait], may_train: bool) -> Steps:
        run = self._run

        # 1. Queue the evaluation behind the issued rounds, which saves a round trip.
        self.request_reports()
        rounds_wait = wait_for_issued_rounds(run)
        scores_wait = request_scores()
        yield rounds_wait

        # 2. Check the plan during the evaluation, once all agents have reported their timings.
        is_done = scores_wait.condition
        last_round = run.progress.ledger.committed
        yield replace(
            scores_wait, condition=lambda: is_done() or not missing_reports(run, last_round)
        )
        if not (is_done() or run.is_interrupted or run.reached_limit()):
            check_plan(run)

        # 3. Issue no round until the scores arrive, because it would change the model.
        yield scores_wait

    def recover(self, old_members: set[str], is_takeover: bool) -> None:
        run = self._run
        membership = run.membership
        ledger = run.progress.ledger

        # 1. The members have agreed on a round, so any of their acknowledgements names it.
        ack = next(ack for name, ack in membership.group_acks.items() if name != messages.SERVER)
        is_behind = ack.round < ledger.committed
        if is_takeover and is_behind:
            fall_back_to_checkpoint(run, "The copy of the model was lost on the network")
        # Only the reports of a timed round say which samples it has trained.
        if any(each.timed and number <= ack.round for number, each in ledger.issued.items()):
            fall_back_to_checkpoint(run, "All reports of the last round were lost")

        # 2. Free the samples of all later rounds.
        if is_takeover or is_behind:  # The queues lack the undone samples.
            close_queues(run, run.progress.queues.by_agent)
        ledger.roll_back(ack.round, ack.last_valid_round, membership.group.members)

        # 3. A running script cannot repeat what it has already done, so it may have to restart.
        if has_lost_local_steps(run):
            self._repeat_local_steps()
        if run.job.script is not None and run.results.has_lost_best:
            restart_scripts(run, "An agent was lost before it had sent its best weights.")
        follow_new_group(run)

    def _repeat_local_steps(self) -> NoReturn:
        run = self._run
        if run.progress.has_script_raised:  # Common steps show whether all agents raise it.
            rule_out_local_steps(run, "the script has raised an exception during local steps")
        reason = "An agent was lost with local steps that the scripts have counted"
        fall_back_to_checkpoint(run, reason)
