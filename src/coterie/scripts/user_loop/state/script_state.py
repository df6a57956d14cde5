"""Carries a script's own state to agents that join late, into checkpoints, and over a failed step.

A script's state is only meaningful together with its position in the program. For example, a
counter may be incremented before or after `optimizer.step()`. So the state is read while the script
waits for the worker, and it is loaded when the receiving script waits at the same position.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from coterie.cluster.transport.control.messages import (
    ChangedVariables,
    DataWarning,
    RestartNeeded,
    WireMessage,
)
from coterie.errors import CheckpointError, JobError
from coterie.rounds.agents.runtime.raised_error import AgentFailed
from coterie.scripts.user_loop.output.replayed_files import ReplayedFiles
from coterie.scripts.user_loop.output.restarted_files import set_aside_replayed
from coterie.scripts.user_loop.output.training_files import TrainingFiles
from coterie.scripts.user_loop.state.index_shift import IndexShift
from coterie.scripts.user_loop.state.muted_code import LateTurns, LoopWatch, Mute
from coterie.scripts.user_loop.state.recent_values import RecentValues
from coterie.scripts.user_loop.state.registered_state import RegisteredState
from coterie.scripts.user_loop.state.replayed_variables import Outcome, ReplayedVariables
from coterie.scripts.user_loop.state.script_capture import ScriptCapture
from coterie.scripts.user_loop.state.script_variables import Key, ScriptVariables
from coterie.scripts.user_loop.weight_watch import ignoring_reads
from coterie.training.serialization import copy_to_cpu

LOST_ERROR = (
    "The script cannot continue after a failure or a resume, because Coterie cannot restore "
    "{names}. Keep such state in numbers, tensors, lists, dicts or objects of your own classes, or "
    "pass it to me.register_state, and start a new run."
)
MISSING_ERROR = (
    "The run has saved {names}, but the script no longer defines or registers that before it "
    "trains. Use the earlier names again, or start a new run."
)
WITHHELD_ERROR = (
    "The script needs {names} to continue, but this agent does not receive values that may hold "
    "samples. Run with --share-data, or pass state that holds no samples to me.register_state."
)
STEPS_BETWEEN_REPORTS = 256
State = dict[str, Any]


class ScriptState:
    """The state of a script whose framework finds its own position, and then calls `end_replay`."""

    def __init__(self, registered: RegisteredState, send: Callable[[WireMessage], None]) -> None:
        self._send = send
        self._registered = registered
        self.num_agreed = Counter[int]()  # calls of `me.agree`, by epoch
        self.loop_starts: dict[int, int] = {}  # the run's epochs before each loop over `me.epochs`
        self.has_missed_steps = False  # that another agent of this run has taken
        self.has_peers = False  # whether the run may have other agents
        self.has_read_role = False  # since the last report of the changed variables
        self.is_main: Callable[[], bool] = lambda: True
        self.is_own: Callable[[str, Any], bool] = lambda root, value: False  # is not restored
        self.files: ReplayedFiles | None = None  # of a queued script
        self.training_files: TrainingFiles | None = None
        self.replayed: ReplayedVariables | None = None
        self.known_keys: set[Key] | None = None  # set if a checkpoint has only these variables
        self.num_step_batches = 1  # that the script has received in an interrupted step
        self.recomputes_outputs = False  # whether passing over steps gives it the right tensors
        self.mute = Mute()
        self._thread = threading.get_ident()  # of the script
        self._arrived: State | None = None  # variables that are not assigned yet
        self._file_state: State = {}  # that has arrived with them
        self._inexact: list[str] = []  # variables whose values were withheld
        self._step_start: RecentValues | None = None
        self._repetition: State | None = None  # as it was when the interrupted step began
        self._before_attempt: tuple[RecentValues, ScriptCapture] | None = None
        self._first_indices: dict[Key, int] = {}  # in the first attempt at a repeated step
        self._is_repeating = False  # whether the next step has had an attempt before
        self._latest: RecentValues | None = None  # see `remember`
        self._has_returned = False  # whether this script has ended
        self._ended: State | None = None  # a loaded state whose script has run on from there
        self._closing: LoopWatch | None = None  # while the script repeats what that script has run
        self._num_steps = self._num_epochs = self._reported_step = 0
        self._changed: set[str] = set()
        self.late_turns = LateTurns(self.variables, self._keep_values, self.mute)

    def variables(self) -> ScriptVariables:
        """Return the script's variables. Call this in its own thread, or while it waits."""
        return ScriptVariables(sys._current_frames().get(self._thread))

    @property
    def is_behind(self) -> bool:
        """Whether a state has arrived that is not loaded yet."""
        return False

    @property
    def is_replaying(self) -> bool:
        """Whether the script runs code whose effects the optimizer and schedulers already have."""
        return False

    @property
    def has_later_weights(self) -> bool:
        """Whether the restored weights are from a later epoch than the script has reached."""
        return False

    @property
    def needs_catch_up(self) -> bool:
        return False

    def catch_up(self, is_final: bool) -> None:
        """Do nothing, because the framework passes over finished steps itself."""

    def repeat_step(self) -> None:
        """Do nothing, because the framework notices a repeated step itself."""

    def agree(self, key: str, text: str, share: Callable[[str], str]) -> str:
        """Propose a value to the other agents through `share`, and return the agreed one."""
        return share(text)

    # -- checkpoints and peers --------------------------------------------------------------------

    def state_dict(self) -> State:
        return self._sealed(self._read())

    def _sealed(self, state: State) -> State:
        if self.replayed and "variables" in state:
            state = state | {"variables": self.replayed.seal(state["variables"])}
        if "before_step" in state:
            state = state | {"before_step": self._sealed(state["before_step"])}
        return state

    def _read(self) -> State:
        state = self._values(self.variables()) | {"agreed": dict(self.num_agreed)}
        if self._arrived is not None:
            state["variables"] = self._arrived
            state["has_ended"] = self.has_final_values
        elif self.has_ended and self._latest:  # Its functions have returned.
            state |= self._values_at(self._latest) | {"has_ended": True}
        return state | ({"files": self.files.state_dict()} if self.files else {})

    def _values(self, script: ScriptVariables) -> State:
        values = {"registered": self._registered.state_dict(), "is_main": self.is_main()}
        if self.replayed:
            values["variables"] = self.replayed.save(script) | {"inexact": self._inexact}
        return values

    def _values_at(self, recent: RecentValues) -> State:
        with recent.rewound():
            values: State = copy_to_cpu(self._values(recent.variables))
        return values

    def load_state_dict(self, state: State) -> None:
        self._note_arrival(state)
        self._registered.load_state_dict(state["registered"])
        self.num_agreed = Counter(state["agreed"])
        self._arrived = state.get("variables") or None
        self._ended = state if state.get("has_ended") or state.get("runs_on") else None
        self._latest = None

    def _note_arrival(self, state: State) -> None:
        self.has_missed_steps = True
        self._step_start = self._repetition = self._before_attempt = None
        self._first_indices = {}
        self._is_repeating = False
        self.mute.end()
        self._file_state = state.get("files") or state.get("written", {})
        if self.files is not None:
            self.files.saved = state.get("files", {})

    @property
    def has_arrived(self) -> bool:
        """Whether a peer's variables wait for `end_replay`."""
        return self._arrived is not None

    @property
    def has_final_values(self) -> bool:
        """Whether those variables are the last ones that an ended script has remembered."""
        return self.has_arrived and bool(self._ended and self._ended.get("has_ended"))

    def drop_arrived(self) -> None:
        """Forget a peer's variables, because they belong to an earlier step."""
        self._arrived = self._ended = None

    def end_replay(self) -> None:
        """Note that the script has reached the position of the state that it has received."""
        if self._arrived is not None:
            self._check(self._assign(self._arrived, self.is_main(), self.is_own))
            self._arrived = None
        self.release_files()

    def release_files(self) -> None:
        """Take back the files of the finished steps, and let a queued script write again."""
        if self.files is not None:
            self.files.end_replay()
        file_state, self._file_state = self._file_state, {}
        if file_state and self.training_files is not None:
            set_aside_replayed(self.training_files, file_state, self.is_main())

    def _assign(self, saved: State, is_main: bool, is_own: Callable[[str, Any], bool]) -> Outcome:
        if self.replayed is None:
            return Outcome()
        outcome = self.replayed.restore(saved, self.variables(), is_main, is_own)
        if self.recomputes_outputs:
            outcome.withheld = outcome.inexact = []
        self._inexact = sorted({*outcome.inexact, *saved.get("inexact", ())})
        return outcome

    def _check(self, outcome: Outcome) -> None:
        """Stop the script before it trains or writes with values that were not restored."""
        if outcome.missing:
            raise JobError(MISSING_ERROR.format(names=", ".join(outcome.missing)))
        if outcome.lost:
            self._refuse(LOST_ERROR.format(names=", ".join(outcome.lost)))
        if names := outcome.withheld or (self._inexact if self.is_main() else []):
            self._refuse(WITHHELD_ERROR.format(names=", ".join(names)))

    def _refuse(self, text: str) -> None:
        if self.is_main():
            raise JobError(text)
        self._send(DataWarning(text=text, is_for_summary=True))  # The others can train on.
        raise AgentFailed(text)

    # -- steps ------------------------------------------------------------------------------------

    def begin_step(self, is_new_epoch: bool = False) -> None:
        """Note that the script requests a step's first batch, which it may have had before."""
        self._end_closing()
        if not (self.has_peers and self.replayed) or self._arrived is not None:
            return
        is_repeated = self._is_repeating
        self._is_repeating = False
        if self._repetition is not None:
            self._restart_for(self._rewind(self._repetition))
            self._repetition = None
            self.mute.end()
        script = self.variables()
        self._step_start = self._recent(script, script.is_kept)
        if is_repeated:
            IndexShift.add(script, self._first_indices, self.num_step_batches)
            self._before_attempt = self._step_start, self._capture_all(script)
        else:
            self._report_changes(script, is_new_epoch)

    def prepare_repetition(self) -> None:
        """Arrange for the interrupted step, in which the script waits, to begin as it did."""
        if self._step_start is not None and self._repetition is None:
            self._repetition = self._values_at(self._step_start)
            self._first_indices = self.variables().indices()
            self._is_repeating = True
            self.mute.begin()

    def end_attempt(self) -> None:
        """Restart all scripts if a repeated step has left a trace of its first attempt."""
        if self._before_attempt is None or self.replayed is None:
            return
        (recent, before), self._before_attempt = self._before_attempt, None
        script = self.variables()
        names = self.replayed.beyond(recent, before, self._capture_all(script))
        self._restart_for([*names, *self._advanced_indices(script)])

    def _advanced_indices(self, script: ScriptVariables) -> list[str]:
        first, self._first_indices = self._first_indices, {}
        return [f"`{key[1]}`" for key, n in script.indices().items() if first.get(key, n) != n]

    def _restart_for(self, names: list[str]) -> None:
        if names:
            reason = f"An interrupted step would count twice in {', '.join(names)}."
            self._send(RestartNeeded(reason=reason))

    def _rewind(self, values: State) -> list[str]:
        """Return to values that this script itself has had, and name those that are lost."""
        inexact = self._inexact
        self._registered.load_state_dict(values["registered"])
        outcome = self._assign(values["variables"], True, lambda root, value: False)
        self._inexact = inexact
        return outcome.lost

    @contextmanager
    def counting_once(self) -> Iterator[None]:
        """Compute the open step again within this block, and leave the variables as they were."""
        if self._step_start is None or self.replayed is None:
            yield
            return
        values = copy_to_cpu(self._values(self.variables()))
        with self._step_start.rewound():
            yield
        self._restart_for(self._rewind(values))

    def _recent(
        self, script: ScriptVariables, is_wanted: Callable[[str, str], bool]
    ) -> RecentValues:
        assert self.replayed is not None
        others = [*self._registered.objects.values(), *self.replayed.user_objects()]
        return RecentValues(script, is_wanted, others)

    def _capture_all(self, script: ScriptVariables) -> ScriptCapture:
        assert self.replayed is not None
        return self.replayed.capture(script, has_registered=True)

    # -- the main process -------------------------------------------------------------------------

    def changed_values(self) -> State:
        """Return what a new main process must have in common with this one, by name."""
        if self.replayed is None:
            return {}
        script = self.variables()
        return self.replayed.changed(script, self.replayed.capture(script), is_own=False)

    @property
    def is_exact(self) -> bool:
        """Whether this script has received all values that its figures may depend on."""
        return not self._inexact

    def _report_changes(self, script: ScriptVariables, is_new_epoch: bool) -> None:
        """Tell the coordinator which variables change here. Some may change on no other agent."""
        assert self.replayed is not None
        if self._inexact and self.is_main():
            names = ", ".join(self._inexact)
            self._inexact = []
            self._send(RestartNeeded(reason=f"The new main process has not received {names}."))
        self._num_steps = num = self._num_steps + 1
        self._num_epochs += is_new_epoch
        is_early = num.bit_count() == 1 or (is_new_epoch and self._num_epochs.bit_count() == 1)
        interval = STEPS_BETWEEN_REPORTS // (16 if is_new_epoch else 1)  # Reading all is slow.
        if not (self.has_read_role and (is_early or num >= self._reported_step + interval)):
            return
        self.has_read_role = False
        self._reported_step = num
        with suppress(CheckpointError), ignoring_reads():
            changed = self.replayed.changed(script, self._capture_all(script), is_own=True)
            own = changed.keys() - {name for _, name in script.indices()}
            if own - self._changed:
                self._changed |= own
                self._send(ChangedVariables(names=tuple(sorted(self._changed))))

    # -- the end of the run -----------------------------------------------------------------------

    def remember(self) -> None:
        """Keep the present values for the checkpoint that is saved after the script has ended."""
        if self.replayed and self._arrived is None:
            script = self.variables()
            self._latest = self._recent(script, script.is_live)

    @property
    def has_ended(self) -> bool:
        """Whether the script has ended, so that its state has the remembered values."""
        return self._has_returned and self._latest is not None

    def end_step(self, had_arrived: bool) -> None:
        """Note a step of the script's own loop, before which variables may have been waiting."""
        self.remember()
        if self._arrived is not None:
            return
        state, self._ended = self._ended, None
        if state is not None and had_arrived:
            self._begin_closing(state.get("variables", {}), bool(state.get("has_ended")))

    def _begin_closing(self, saved: State, had_ended: bool) -> None:
        """Repeat the code that followed a run's last step for the variables, but hide it."""
        assert self.replayed is not None
        script = self.variables()
        # Only what the last step has remembered is from that step. Larger tensors are from the end.
        recent = self._recent(script, script.is_live)
        final = self.replayed.tensors_beyond(recent, saved)
        copies = [each.detach().clone() for each in final if had_ended]

        def note_progress(depth: int) -> None:
            for tensor, values in zip(final, copies, strict=False):
                tensor.data.copy_(values)
            if depth == 0:
                self._end_closing()

        if (watch := LoopWatch(script, note_progress, note_progress)).depth:
            self._closing = watch
            self.mute.begin()

    def _end_closing(self) -> None:
        if self._closing is not None:
            self._closing.close()
            self._closing = None
            self.mute.end()

    def follow_limit(self) -> None:
        """Note that the run has reached a limit. Call this in the script's thread."""
        if self._closing is None:  # Otherwise, the next epoch shows which loops to follow.
            self.late_turns.follow()

    def begin_late_epoch(self) -> None:
        """Note that the script iterates over its loader after that."""
        self._end_closing()
        self.late_turns.note_epoch()

    def close(self) -> None:
        """Note that the script has ended."""
        self._has_returned = True
        self._end_closing()
        self.late_turns.close()
        self.mute.end()
        self.release_files()

    def _keep_values(self) -> Callable[[], object]:
        """Return a function that gives the script its present values again."""
        values = copy_to_cpu(self._values(self.variables()))
        return lambda: self._rewind(values)
