"""Asynchronous rounds, each of which belongs to one agent and is committed by the server."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Mapping

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.group.commit_queues import commit_and_close
from coterie.rounds.coordinator.group.schedule import (
    drain_rounds,
    expected_round_s,
    issue_block,
    train_blocks_for,
)
from coterie.rounds.coordinator.group.script_epochs import offer_next_epoch
from coterie.rounds.coordinator.state.agents import MAX_HARMLESS_SILENCE_S, STUCK_ROUNDS
from coterie.rounds.coordinator.state.rounds import Rounds
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.waits import Steps, Wait


class AsynchronousRounds(Rounds):
    """Gives each agent its next round whenever the server has committed one of its rounds."""

    exchanges_together = False
    commits_in_order = False
    holds_model_on_server = True
    steps_in_lockstep = False
    evaluates_after_rounds = False
    pauses_to_evaluate = False
    trains_while_regrouping = False
    tolerates_wrong_estimates = False
    measures_own_exchange = False
    scripts_meet_at_barriers = False
    allows_trials = False

    def __init__(self, run: Run) -> None:
        self._run = run

    # -- training ---------------------------------------------------------------------------------

    def prepare_plan(self, shares: Mapping[str, int]) -> Steps:
        yield from commit_and_close(self._run)  # The previous plan may have left queues open.

    def synchronize_scripts(self) -> Generator[Wait, None, bool]:
        yield from ()
        return False

    def train(self, shares: Mapping[str, int]) -> Steps:
        wait = self._keep_agents_busy(shares)
        if self._run.progress.ledger.is_idle:  # Every epoch is trained.
            yield from offer_next_epoch(self._run)
        else:
            yield wait

    def _keep_agents_busy(
        self, shares: Mapping[str, int], is_done: Callable[[], bool] = lambda: False
    ) -> Wait:
        """Issue rounds, and return a wait for a finished round or for `is_done`."""
        run = self._run
        ledger = run.progress.ledger
        if not run.reached_limit():
            self._issue_rounds(shares)
        num_issued = len(ledger.issued)
        return Wait(
            lambda: run.is_interrupted or len(ledger.issued) < num_issued or is_done(),
            "an agent to finish a round",
            lambda: {name for issued in ledger.issued.values() for name in issued.leases},
            expected_s=STUCK_ROUNDS * expected_round_s(run),
            is_group_work=True,
        )

    def _issue_rounds(self, shares: Mapping[str, int]) -> None:
        """Issue blocks until each agent has enough rounds queued.

        An agent needs one round to train on, and one for each fragment whose push may be pending.
        """
        run = self._run
        strategy = run.planning.strategy
        ledger = run.progress.ledger
        assert strategy is not None
        present = run.membership.members.keys() & set(run.membership.group.members)
        num_left = Counter(name for issued in ledger.issued.values() for name in issued.leases)
        # The agents take turns, so that all of them share the last samples.
        for num_wanted in range(1, strategy.num_fragments + 2):
            for name, share in shares.items():
                if name in present and num_left[name] < num_wanted:
                    first_round = issue_block(run, {name: share})
                    num_left[name] += ledger.next_round - first_round

    def train_for(self, shares: Mapping[str, int], seconds: float) -> Steps:
        yield from train_blocks_for(self._run, shares, seconds)

    def request_reports(self) -> None:
        return  # Each round is reported as soon as it is committed.

    def wait_for_losses(self) -> Steps:
        yield from ()  # Each round belongs to one agent, which has already reported it.

    # -- evaluations and checkpoints --------------------------------------------------------------

    def evaluate(self, request_scores: Callable[[], Wait], may_train: bool) -> Steps:
        run = self._run
        assert run.planning.plan is not None
        scores_wait = request_scores()
        is_done = scores_wait.condition
        while may_train and not (run.is_interrupted or is_done()):
            yield self._keep_agents_busy(run.planning.plan.shares, is_done)
        yield scores_wait

    def record_evaluation(self, scores: messages.Scores) -> None:
        return  # The other agents have trained meanwhile.

    def prepare_checkpoint(self) -> Steps:
        # The server's model may contain any of the issued rounds until all of them are committed.
        yield from drain_rounds(self._run)

    # -- failures ---------------------------------------------------------------------------------

    def is_silence_harmless(self, name: str, silence_s: float) -> bool:
        run = self._run
        plan = run.planning.plan
        strategy = run.planning.strategy
        assert plan is not None
        assert strategy is not None
        if not strategy.exchange.merges_fragments:
            return False
        # If the server merges fragments, the other agents have work for one cycle of them.
        cycle_s = strategy.num_fragments * plan.round_s
        if silence_s > min(MAX_HARMLESS_SILENCE_S, cycle_s):
            return False
        if messages.SERVER not in run.membership.group_acks:
            return False
        others = set(run.membership.group.members) - {name}
        return all(map(run.progress.ledger.has_leases, others))

    def is_stuck_agent_blocking(self, are_others_stuck: bool, is_another_idle: bool) -> bool:
        return True  # No epoch ends and no checkpoint is saved without its rounds.

    def recover(self, old_members: set[str], is_takeover: bool) -> None:
        run = self._run
        run.progress.ledger.release_members(old_members - set(run.membership.group.members))
        self._resend_rounds()

    def _resend_rounds(self) -> None:
        """Send unfinished rounds again, because the agents may not have received them."""
        run = self._run
        for number, issued in run.progress.ledger.issued.items():
            for name, lease in issued.leases.items():
                if not lease.num_samples:
                    continue
                block = messages.Block(
                    term=run.membership.group.version,
                    first_round=number,
                    data_epoch=issued.data_epoch,
                    spans=lease.spans,
                    shares={name: lease.num_samples},
                    every=1,
                    strategy=repr(run.planning.strategy),
                    batch=lease.batch,
                    epoch_loss=run.progress.epoch_loss,
                    epoch_scores=run.epoch_scores,
                    anchor_epoch=run.progress.ledger.anchor_epoch,
                )
                run.send_to_group(block)
