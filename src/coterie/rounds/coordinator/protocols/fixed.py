"""Fixed rounds, whose steps and samples are known when they are issued."""

from __future__ import annotations

from collections.abc import Generator, Mapping

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.group.commit_queues import commit_and_close
from coterie.rounds.coordinator.group.cut_blocks import hold_rounds
from coterie.rounds.coordinator.group.schedule import (
    drain_rounds,
    issue_block,
    max_epochs,
    train_blocks_for,
    wait_for_block,
)
from coterie.rounds.coordinator.group.script_epochs import offer_next_epoch
from coterie.rounds.coordinator.protocols.synchronous import SynchronousRounds
from coterie.rounds.coordinator.waits import Steps, Wait


class FixedRounds(SynchronousRounds):
    """Sends the group blocks of rounds, each shortly before the previous one ends."""

    steps_in_lockstep = True
    pauses_to_evaluate = True
    trains_while_regrouping = False
    tolerates_wrong_estimates = False
    measures_own_exchange = False
    scripts_meet_at_barriers = False
    allows_trials = True

    def prepare_plan(self, shares: Mapping[str, int]) -> Steps:
        yield from commit_and_close(self._run)  # The previous plan may have left queues open.

    def synchronize_scripts(self) -> Generator[Wait, None, bool]:
        run = self._run
        if run.progress.ledger.next_epoch < max_epochs(run):
            return False
        # The scripts finish their epoch before a new plan can replace any of them.
        yield from self._finish_issued_epochs()
        return True

    def train(self, shares: Mapping[str, int]) -> Steps:
        run = self._run
        first_round = issue_block(run, shares)
        if first_round < run.progress.ledger.next_round:
            yield wait_for_block(run, first_round)
        else:  # Every epoch is issued.
            yield from self._finish_issued_epochs()

    def _finish_issued_epochs(self) -> Steps:
        yield from drain_rounds(self._run)
        yield from offer_next_epoch(self._run)

    def train_for(self, shares: Mapping[str, int], seconds: float) -> Steps:
        yield from train_blocks_for(self._run, shares, seconds)

    def record_evaluation(self, scores: messages.Scores) -> None:
        if scores.snapshot_steps is None:  # A snapshot is evaluated beside the training.
            self._run.note_evaluation(scores.seconds)

    def is_silence_harmless(self, name: str, silence_s: float) -> bool:
        return False  # The next exchange waits for every agent.

    def is_stuck_agent_blocking(self, are_others_stuck: bool, is_another_idle: bool) -> bool:
        return is_another_idle

    def stop(self) -> None:
        hold_rounds(self._run)

    def train_last_steps(self, shares: Mapping[str, int]) -> Steps:
        issue_block(self._run, shares)
        yield from drain_rounds(self._run)
