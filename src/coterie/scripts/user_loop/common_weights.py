"""Keeps a script from evaluating, saving or ending with weights that only its agent has."""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from coterie.cluster.transport.control.messages import WeightsUsed, WireMessage
from coterie.rounds.agents.group.worker import Worker
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.thread_handoff import LoopRequest, StepRequest
from coterie.scripts.user_loop.weight_watch import WeightWatch


class CommonWeights:
    """Reports a script's use of its weights within an epoch, which rules out local steps.

    If the weights are not the common ones at that point, the script ends before it can use them,
    and the run restarts from its newest checkpoint. A user who names a strategy has asked for
    separate weights, so only the end of such a script is checked.
    """

    def __init__(
        self, loop: ScriptLoop, worker: Worker, send: Callable[[WireMessage], None], is_auto: bool
    ) -> None:
        self._loop = loop
        self._worker = worker
        self._send = send
        self._watch = WeightWatch(loop.model, self._note_read)
        self._has_reported = False
        self.is_planned: Callable[[], bool] = lambda: False  # whether a round must end here
        if is_auto and not worker.learner.needs_closure:  # which leaves no other strategy
            loop.handoff.before_answer.append(self._watch.stop)
            loop.handoff.after_answer.append(self._resume_watch)

    def check_end(self) -> None:
        """Make sure that a script that has ended by itself has ended with the common weights."""
        self._watch.stop()
        is_in_round = isinstance(self._loop.request, StepRequest) and self._loop.has_stepped
        if is_in_round and self._has_own_weights():
            self._send(WeightsUsed(needs_restart=True, last_step=self._worker.learner.num_steps))
            self._loop.abandon()

    def restart(self) -> NoReturn:
        """End the script here, and have the run continue from a checkpoint without local steps."""
        self._send(WeightsUsed(needs_restart=True))
        self._loop.abandon()

    def rule_out_local_steps(self) -> None:
        """Report a use of the common weights within an epoch, so that none needs a restart."""
        if not self._has_reported:
            self._has_reported = True
            self._send(WeightsUsed(needs_restart=False))

    def _resume_watch(self, request: LoopRequest) -> None:
        strategy = self._worker.strategy
        is_local = strategy is not None and strategy.has_local_steps and not strategy.is_timed
        follows_step = isinstance(self._loop.request, StepRequest)
        if is_local and follows_step and isinstance(request, StepRequest):
            self._watch.start(self._worker.learner.trained.parameters)

    def _note_read(self) -> None:
        if self._loop.is_behind:  # Its output is hidden, and its files are protected.
            return
        if self._has_own_weights():
            self.restart()
        if not self.is_planned():
            self.rule_out_local_steps()

    def _has_own_weights(self) -> bool:
        return len(self._worker.membership.members) > 1 and not self._worker.has_global_params()
