"""Carries out the coordinator's orders on one agent. `step` describes a synchronous round.

The worker is a generator of effects, so real sockets and virtual time drive the same code. With an
asynchronous server, its rounds do not wait for other agents.
"""

from __future__ import annotations

import gc
import math
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from coterie.cluster.transport.control.file_offers import SPARE_FILE, FileOffer, OfferWeights
from coterie.cluster.transport.control.messages import (
    Block,
    EndProbe,
    Evaluate,
    FinishSync,
    Goodbye,
    Membership,
    MovePrepared,
    OfferEpoch,
    PrepareMove,
    ProbeSteps,
    Realign,
    RunFailed,
    Scores,
    SendState,
    StateChunk,
    StateCopied,
    StepProfile,
    Stop,
    UserEpochStarted,
    UserLoopEnded,
    Welcome,
    WhoAreYou,
)
from coterie.cluster.transport.control.timed_messages import (
    CloseQueue,
    EndRound,
    OpenQueue,
    QueuedLease,
)
from coterie.config.best_metric import WantedWeights
from coterie.config.hidden_secrets import hide_secrets
from coterie.errors import Aborted, CoterieError
from coterie.leases import Lease
from coterie.rounds.agents.frozen_weights import weights_to_send
from coterie.rounds.agents.group.evaluation import evaluate
from coterie.rounds.agents.group.fragment_client import (
    exchange_until,
    known_fragments,
    queue_push,
    take_arrived_answers,
)
from coterie.rounds.agents.group.member import REPORT_INTERVAL_S, GroupMember
from coterie.rounds.agents.group.queued_steps import next_order
from coterie.rounds.agents.group.realignment import realign
from coterie.rounds.agents.group.recovery import (
    Stopped,
    handle_interrupt,
    join_group,
    wait_for_membership,
)
from coterie.rounds.agents.group.rollouts import share_evaluation
from coterie.rounds.agents.group.round_state import Contribution, Outcome
from coterie.rounds.agents.group.server_client import pull_params, push_update
from coterie.rounds.agents.group.step import (
    begin_round,
    compute,
    encode,
    finish_sync,
    synchronize,
    train_round,
)
from coterie.rounds.agents.group.timed_rounds import end_round
from coterie.rounds.agents.group.upcoming import upcoming_batches
from coterie.rounds.agents.profiling.speed import probe_steps, simulator_profile
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.file_sender import FileCopy
from coterie.rounds.agents.runtime.raised_error import describe_raised, with_fitting_batch
from coterie.runs.checkpoints.best_weights import BestScore
from coterie.sync.fragments import is_large
from coterie.tasks.kept_environments import close_environments
from coterie.tracebacks import is_of_user_code
from coterie.training.parameter_vector import return_freed_memory
from coterie.training.serialization import tensor_parts
from coterie.training.snapshot import MODEL_FILE, state_file
from coterie.training.user_loop import LoopEnded
from coterie.types import Layout


class Worker(GroupMember):
    """The run loop of one agent, from its first order to its last."""

    profile_steps: Callable[..., effects.EffectGenerator[StepProfile]] = staticmethod(probe_steps)
    prepare_move: Callable[[PrepareMove], MovePrepared]  # A script's agent sets it.
    may_begin_round: Callable[[Block, int], bool] | None = None  # see `RoundGate`
    on_checkpoint: Callable[[int, int], None] | None = None  # see `RotatedFiles.note_checkpoint`
    barrier = 0, False  # the position at which the scripts last met under timed rounds

    def run_loop(self) -> effects.EffectGenerator[str]:
        """Carry out the coordinator's orders until the run ends, and return the reason.

        A driver runs this generator and performs the effects that it yields. An exception in the
        user's code does not end the loop. It is reported to the coordinator, which decides what
        happens next. Any other CoterieError fails the run, and is kept in `failure`.
        """
        try:
            if self.receives_samples:
                yield effects.PrefetchLeases(self.learner)
            yield from self.send_remarks()
            while True:
                try:
                    if self.backlog:
                        order = self.backlog.popleft()
                    else:
                        order = yield from next_order(self)
                    yield from self._handle_order(order)
                except Exception as error:
                    if not is_of_user_code(error):
                        raise
                    yield from self._report_raised(error)
        except Stopped as stop:
            self.close_queue()
            self.should_rejoin = stop.order.should_rejoin
            self.learner.random_state.release()
            user_loop = self.learner.setup.user_loop
            if user_loop is not None and not stop.order.at_once:
                if self.global_params_N is not None:
                    self.learner.load_vector(self.global_params_N)
                yield from self._catch_up(is_final=True)
                yield effects.AwaitUserLoop(partial(user_loop.end, stop.order.signal))
            close_environments(self.learner.task)  # The process may be ended after its goodbye.
            yield effects.SendMessage(Goodbye(reason=self.raised_reason))
            return str(stop)
        except CoterieError as error:
            self.failure = error
            yield effects.SendMessage(RunFailed(reason=f"{self.name}: {error}"))
            return str(error)

    def _report_raised(self, error: Exception) -> effects.EffectGenerator[None]:
        """Report an exception and wait for orders, since others may need this agent's state."""
        message = describe_raised(error)
        print(hide_secrets(message.traceback), file=sys.stderr)  # in this agent's log
        message = with_fitting_batch(message, error, self.learner, self.batch_in_progress)
        self.raised_reason = message.reason
        self.close_queue()
        if self.global_params_N is not None:  # some local steps are taken, and do not count
            self.learner.load_vector(self.global_params_N)
        yield effects.SendMessage(message)
        while not (yield from handle_interrupt(self)):
            continue
        self.raised_reason = ""  # the coordinator keeps this agent

    def _handle_order(self, order: Any) -> effects.EffectGenerator[None]:
        self.batch_in_progress = 0
        match order:
            case Block():
                yield from self._run_block(order)
            case Stop():
                raise Stopped(order)
            case StateChunk():
                self.take_over(order)
            case WhoAreYou():
                yield effects.SendMessage(self.reconnect_message())
            case ProbeSteps(is_baseline=False) if self.learner.evaluator is not None:
                step_s = self.learner.evaluator.copies.step_s if self.times_input else 0.0
                yield effects.SendMessage(simulator_profile(self.learner, order, step_s))
            case ProbeSteps():
                yield from self._probe_steps(order)
            case EndProbe() | Welcome():
                pass  # The probe has ended already, or the welcome was repeated.
            case QueuedLease():
                if self.queue is not None:
                    self.queue.add(order)
            case CloseQueue():
                if self.queue is not None and self.queue.id == order.queue:
                    self.close_queue()
            case Membership():
                if order.version > self.membership.version:
                    yield from self._change_membership(order)
            case _ if order.group_version == self.membership.version:  # other orders are outdated
                yield from self._handle_group_order(order)

    def _probe_steps(self, order: ProbeSteps) -> effects.EffectGenerator[None]:
        """Time steps at the ordered batch sizes, and send the timings to the coordinator."""
        self.batch_in_progress = max(order.batch_sizes)
        free_bytes = self.hello.memory_bytes if self.hello else math.inf
        is_awaited = yield effects.WatchMessages(EndProbe)
        began_s = yield effects.Now()
        profile = yield from self.profile_steps(self.learner, order, free_bytes, is_awaited)
        if profile.timings:
            _free_scratch_copy(self.layout)
        seconds = (yield effects.Now()) - began_s
        more = {"cores": self.get_granted_cores(), "seconds": seconds}
        yield effects.SendMessage(profile.model_copy(update=more))

    def _change_membership(self, membership: Membership) -> effects.EffectGenerator[None]:
        if membership.at_once:  # the others have left a synchronisation that still runs
            yield from join_group(self, membership)
            yield from finish_sync(self)
        else:
            yield from finish_sync(self)
            yield from self.send_report()
            # If that synchronisation was aborted, this agent has joined a newer group meanwhile.
            if membership.version > self.membership.version:
                yield from join_group(self, membership)

    def _handle_group_order(self, order: Any) -> effects.EffectGenerator[None]:
        match order:
            case FinishSync():
                yield from finish_sync(self)
                yield from self.send_report()
            case OpenQueue():
                yield from self._open_queue(order)
            case EndRound():
                yield from end_round(self, order)
            case Realign():
                yield from realign(self, order)
            case Evaluate():
                yield from self._evaluate(order)
            case OfferEpoch():
                yield from self._begin_epoch(order)
            case PrepareMove():
                reply = yield effects.AwaitUserLoop(partial(self.prepare_move, order))
                yield effects.SendMessage(reply)
            case SendState():
                yield from self._save_state(order)
            case OfferWeights():
                yield from self._offer_weights(order)

    def _evaluate(self, order: Evaluate) -> effects.EffectGenerator[None]:
        """Evaluate the global parameters on the held-out data, even if the local ones differ."""
        yield from pull_latest_params(self)
        began_s = yield effects.Now()
        try:
            if order.players:
                self.best_sender.chunk_bytes = order.chunk_bytes
                yield from share_evaluation(self, order)
                return
            evaluation = yield from evaluate(self, order)
            if evaluation is None:
                return
        except Aborted:
            yield from wait_for_membership(self)
            return
        baseline = self.learner.baseline
        if order.needs_baseline:
            evaluation["baseline"] = yield effects.ComputeMetrics(baseline.scores, ())
        score = _score_if_best(evaluation["metrics"], order.wanted)
        evaluation["seconds"] = (yield effects.Now()) - began_s
        evaluation |= {"has_best_weights": score is not None, "round": self.committed_round}
        yield effects.SendMessage(Scores(batch_losses=baseline.batch_losses(), **evaluation))
        if score is not None:
            with self.rewound():
                weights = self.learner.weight_views(self.constrained_params())
                weights, metadata = weights_to_send(self.learner, weights, order.held_frozen)
                self.best_sender.hold(self.committed_round, weights, score, metadata)
        self.best_sender.chunk_bytes = order.chunk_bytes
        if not order.holds_best:
            yield from self.send_best_weights()

    def _begin_epoch(self, order: OfferEpoch) -> effects.EffectGenerator[None]:
        """Let the user's own loop finish its epoch, and then either begin the next one or end."""
        self.close_queue()  # A restarted coordinator does not know it.
        self.barrier = order.barrier or self.barrier
        yield from finish_sync(self)
        yield from self.send_report()
        yield from pull_latest_params(self)
        self.learner.end_epoch(order.data_epoch, order.epoch_loss)
        request = partial(self.learner.request_epoch, order.data_epoch)
        with self.global_params_loaded():
            yield from self._catch_up()
            has_begun = yield effects.AwaitUserLoop(request)
        self.learner.follow_script()  # it may have unfrozen a part of the model
        self.has_loop_ended = not has_begun
        if has_begun:
            yield effects.SendMessage(UserEpochStarted(data_epoch=order.data_epoch))
        else:
            yield effects.SendMessage(UserLoopEnded())

    def _catch_up(self, is_final: bool = False) -> effects.EffectGenerator[None]:
        """Let a script that has received a state reach it. This time is not part of any step."""
        if self.script_state and self.script_state.needs_catch_up:
            self.learner.random_state.release()
            yield effects.AwaitUserLoop(partial(self.script_state.catch_up, is_final))

    # -- rounds -----------------------------------------------------------------------------------

    def _run_block(self, block: Block) -> effects.EffectGenerator[None]:
        """Train on a block of rounds, in their order.

        A round is skipped if this agent has computed on it already, or if a change of the group
        has made it void.
        """
        if self.strategy is not None and repr(self.strategy) != block.strategy:
            yield from finish_sync(self)
        self.learner.inputs.expect(upcoming_batches(self, block))
        rounds = block.rounds
        last_round = block.first_round + len(rounds) - 1
        if block.digest:
            self.digest_round = last_round
            self.sends_sketch = block.sketch
        later_rounds = {n for n in self.report_rounds if n > self.committed_round}
        self.report_rounds = later_rounds | {block.tells}
        for round_number, leases in enumerate(rounds, start=block.first_round):
            is_done = round_number <= max(self.committed_round, self.held_round)
            if is_done or self._is_outdated(block, round_number):
                continue
            if self.may_begin_round and not self.may_begin_round(block, round_number):
                break
            self.close_queue()  # A restarted coordinator does not know it.
            self.adopt_strategy(block.strategy)
            self.trust = block.trust
            self.rollout_order = block.rollout
            self.streams_gradients = block.hands_out
            user_loop = self.learner.setup.user_loop
            if user_loop is not None:
                user_loop.keeps_whole = block.keeps_whole
            yield from self._enter_epoch(block)
            if self.active_strategy.exchange.asynchronous:
                yield from push_round(self, round_number, block.data_epoch, leases)
            else:
                yield from self._run_round(round_number, block, leases)
        if block.tells in (0, last_round):
            yield from self.send_report()

    def _open_queue(self, order: OpenQueue) -> effects.EffectGenerator[None]:
        yield from finish_sync(self)
        yield from self.send_report()  # Each timed round needs a report of its own.
        if order.group_version == self.membership.version:
            self.open_queue(order.queue, order.strategy)

    def _enter_epoch(self, block: Block) -> effects.EffectGenerator[None]:
        """End all earlier epochs, and begin the block's epoch if it has not begun yet."""
        yield from self._catch_up()
        hooks = self.learner.hooks
        if block.data_epoch > self.learner.data_epoch and hooks.may_unfreeze:
            yield from finish_sync(self)
        if block.data_epoch > self.learner.data_epoch:  # a report's loss belongs to one epoch
            yield from self.send_report()
        self.learner.end_epoch(block.data_epoch, block.epoch_loss, block.epoch_scores)
        hooks.before_epoch()
        if hooks.may_unfreeze:
            self.learner.follow_script()

    def _is_outdated(self, block: Block, round_number: int) -> bool:
        """Return whether a round of an earlier membership is void and was reassigned."""
        return block.term < self.membership.version and round_number > self.last_valid_round

    def _run_round(
        self, round_number: int, block: Block, leases: dict[str, Lease]
    ) -> effects.EffectGenerator[None]:
        """Attempt a round until it is committed, waiting for a new group after each abort.

        This returns earlier if the round's exchange continues in the background, if the round has
        become void, or if this agent is no longer in the group.
        """
        while self.committed_round < round_number and self.name in self.membership.members:
            if self._is_outdated(block, round_number):
                return
            is_new = self.pending is None or self.pending.contribution.work.round < round_number
            shares = self.shares(leases)
            self.cohort = shares.cohort
            if not shares.has_samples:
                if self.pending is not None and is_new:
                    yield from finish_sync(self)  # this round may be void after it
                else:
                    yield from self._skip_round(round_number)
                continue
            try:
                if self.has_loop_ended:  # the script has ended, so it cannot step at all
                    raise LoopEnded("the loop has ended")
                if not is_new:
                    yield from synchronize(self)
                    continue
                outcome = yield from train_round(self, round_number, block.data_epoch, leases)
                if outcome is Outcome.IN_BACKGROUND:
                    return
            except (Aborted, LoopEnded) as error:
                if isinstance(error, LoopEnded):
                    self.has_loop_ended = True
                yield from wait_for_membership(self)

    def _skip_round(self, round_number: int) -> effects.EffectGenerator[None]:
        """Commit an empty round, because all agents that had samples in it have left."""
        yield from self.report_if_separate(round_number, self.cohort)
        self.pending_report.add_empty_round(round_number, self.cohort)
        self.committed_round = round_number
        self.drop_pending()

    # -- state ------------------------------------------------------------------------------------

    def _save_state(self, order: SendState) -> effects.EffectGenerator[None]:
        """Copy this agent's state, and send the copy in the background while training continues."""
        began_s = yield effects.Now()
        yield from self.send_best_weights()
        yield from finish_sync(self)
        if not self.membership.is_asynchronous:
            yield from self.send_report()  # The log must have every round of a checkpoint.
        yield from pull_latest_params(self)
        with self.rewound():
            if order.next_epoch is not None:
                self.learner.end_epoch(order.next_epoch, order.epoch_loss, order.epoch_scores)
            snapshot = self.snapshot()
            if self.script_state and order.runs_on:
                snapshot.private["script"] = snapshot.private["script"] | {"runs_on": True}
            files = {state_file(self.name): snapshot.state_parts()}
            if order.includes_model or order.offers_weights:
                model = weights_to_send(self.learner, snapshot.weights, order.held_frozen)
                name = MODEL_FILE if order.includes_model else SPARE_FILE
                files = {name: tensor_parts(*model), **files}
            copies = self.file_sender.copy(files)
        if self.on_checkpoint and order.oldest_round is not None:
            self.on_checkpoint(order.ticket, order.oldest_round)
        pause_s = (yield effects.Now()) - began_s
        yield effects.SendMessage(StateCopied(ticket=order.ticket, pause_s=pause_s))
        if order.next_epoch is not None:
            self.learner.hooks.finish()
        yield effects.SendInBackground(partial(self._state_messages, copies, order))

    def _state_messages(
        self, copies: list[FileCopy], order: SendState
    ) -> Iterator[StateChunk | FileOffer]:
        while copies:  # The executor may keep this list for long after the copies were sent.
            yield from self.file_sender.messages(
                copies.pop(0),
                order.ticket,
                order.chunk_bytes,
                order.group_version,
                order.lists_pieces,
            )

    def _offer_weights(self, order: OfferWeights) -> effects.EffectGenerator[None]:
        with self.rewound():
            weights = self.learner.weight_views(self.constrained_params())
            parts = tensor_parts(*weights_to_send(self.learner, weights, order.held_frozen))
            [copy] = self.file_sender.copy({SPARE_FILE: parts})
        offers = self.file_sender.messages(copy, self.committed_round, lists_pieces=True)
        yield effects.SendInBackground(lambda: offers)


def _free_scratch_copy(layout: Layout) -> None:
    """Free the copy of the learner that was profiled, which contains reference cycles."""
    if is_large(layout.size):
        gc.collect()
        return_freed_memory()


def _score_if_best(metrics: Mapping[str, float], wanted: WantedWeights | None) -> BestScore | None:
    """Return the score of the current weights if it is the best one so far."""
    if wanted is None:
        return None
    score = BestScore.of(metrics, wanted.best, wanted.num_steps, wanted.num_epochs)
    if not score.beats(wanted.known_value, math.inf):  # The run folder decides a tie.
        return None
    return score


# -- asynchronous rounds ---------------------------------------------------------------------------


def push_round(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[None]:
    """Take local steps, push the update, and continue from the server's response.

    Call this in place of `train_round` if the strategy is asynchronous. The server decides whether
    the update counts. An agent that has no lease, or is no longer in the group, does nothing.
    """
    if member.name not in leases or member.name not in member.membership.members:
        return
    member.cohort = (member.name,)
    if member.active_strategy.exchange.merges_fragments:
        yield from _push_fragment_round(member, round_number, data_epoch, leases)
        return
    contribution = yield from _contribute(member, round_number, data_epoch, leases)
    began_s = yield effects.Now()
    is_counted = yield from _push_until_answered(member, contribution)
    if is_counted is None:
        return
    now_s = yield effects.Now()
    contribution.work.exchange_s += now_s - began_s
    member.committed_round = round_number
    if is_counted:
        yield from member.report_if_separate(round_number, member.cohort)
        member.memory = contribution.memory
        member.pending_report.add_round(contribution.work, member.cohort)
    else:  # the server reports it too, but its message may be lost
        yield from member.send_report()
        member.pending_report.add_empty_round(round_number, ())
    if now_s - member.pending_report.started_at_s > REPORT_INTERVAL_S or not is_counted:
        yield from member.send_report()


def _push_until_answered(
    member: GroupMember, contribution: Contribution
) -> effects.EffectGenerator[bool | None]:
    """Return whether the push counted, or None if this agent was excluded before sending it.

    A server responds to every push that it received. A new server gets the push again.
    """
    base_version = member.server_params.version
    sent_to = ""
    while member.name in member.membership.members or sent_to == member.membership.server_address:
        sent_to = member.membership.server_address
        try:
            return (yield from push_update(member, contribution, base_version))
        except Aborted:
            yield from handle_interrupt(member)
    assert member.global_params_N is not None
    member.learner.load_vector(member.global_params_N)  # other agents will train on these samples
    return None


def _push_fragment_round(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[None]:
    """Take local steps and push a fragment. Wait only if its previous push is still open."""
    known = known_fragments(member)
    if known.pulled_round < member.last_valid_round:  # it was excluded, and has fallen behind
        with suppress(Aborted):  # the next round tries again
            yield from pull_params(member)
    contribution = yield from _contribute(member, round_number, data_epoch, leases)
    began_s = yield effects.Now()
    with suppress(Aborted):  # raised again below, once this round is safe in the queue
        yield from take_arrived_answers(member)
    queue_push(member, contribution)
    member.committed_round = round_number
    while not known.is_all_sent and member.name in member.membership.members:
        try:
            yield from exchange_until(member, lambda: known.is_all_sent)
        except Aborted:
            yield from handle_interrupt(member)
    now_s = yield effects.Now()
    contribution.work.exchange_s += now_s - began_s
    if now_s - member.pending_report.started_at_s > REPORT_INTERVAL_S:
        yield from member.send_report()


def pull_latest_params(member: GroupMember) -> effects.EffectGenerator[None]:
    """Load the newest global parameters if an asynchronous server holds them."""
    while member.membership.is_asynchronous and member.name in member.membership.members:
        try:
            yield from pull_params(member)
        except Aborted:
            yield from handle_interrupt(member)
        else:
            return


def _contribute(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[Contribution]:
    work = begin_round(member, round_number, data_epoch, leases)
    update_N = yield from compute(member, work)
    assert not isinstance(update_N, Outcome)  # there is no fast path, and no pending exchange
    return (yield from encode(member, work, update_N))
