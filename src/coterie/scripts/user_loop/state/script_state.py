"""Carries a script's own state to agents that join late, and into checkpoints.

A script's state is only meaningful together with its position in the program. For example, a
counter may be incremented before or after `optimizer.step()`. So the state is read while the script
waits for the worker, and it is loaded when the receiving script waits at the same position. That
script is led there with steps whose gradients are discarded.
"""

from __future__ import annotations

import inspect
import math
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from types import FrameType
from typing import Any

from torch import Tensor, nn

from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.migrations.checkpoints import migrate_script_loop
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.output.replayed_files import ReplayedFiles
from coterie.scripts.user_loop.state.changed_numbers import ChangedNumbers, unrestored_warning
from coterie.scripts.user_loop.state.observed_state import ObservedState, StepCounter
from coterie.scripts.user_loop.state.registered_state import RegisteredState, state_of
from coterie.scripts.user_loop.state.replayed_variables import ReplayedVariables
from coterie.scripts.user_loop.state.script_variables import Key, ScriptVariables
from coterie.scripts.user_loop.steps.open_step import restore_buffers
from coterie.training.serialization import copy_to_cpu
from coterie.training.user_loop import LoopEnded, StepSkipped
from coterie.transport.control.messages import IndexMiscounted

# The positions at which a script waits. A repeated step is one that a failure has interrupted.
IN_STEP = "step"
IN_REPEATED_STEP = "repeated-step"
BEFORE_BATCH = "batch"
ENDED = "ended"
NOT_RESTORED_WARNING = (
    "The script's variable `{name}` could not be restored after a failure or a resume, so it may "
    "differ from an uninterrupted run. Count steps with `step += 1` instead of a `for` statement, "
    "and create moving averages before the first epoch."
)
RESTARTED_RATE_WARNING = (
    "After a failure or a resume, the script set the learning rate to {now:.3g}, although the run "
    "had reached {before:.3g}. Pass the values that it is computed from to me.register_state."
)
REGISTER_REMEDY = "keep it in a dict and pass that dict to me.register_state"
UNREGISTERED_WARNING = (
    "The run has saved the state `{name}`, but the script registers nothing under that name, so it "
    "was not restored. Pass it to me.register_state as `{name}=`, before the first epoch."
)
LOST_WARNING = "After a failure or a resume, these may differ from an uninterrupted run: {names}."
UPDATED_TWICE_WARNING = (
    "After a failure, the forward pass of a repeated step saw `{name}` one update ahead. If the "
    "loss depends on it, the result differs from that of an uninterrupted run. To avoid this, "
    "update it after `optimizer.step()`, and fetch the next batch after that."
)
RESTART_RATIO = 5  # how much closer a rate must be to the unrestored one to count as restarted
State = dict[str, Any]
Leaf = tuple[str, int]  # an object's name, and the position of a value in its state


class ScriptState:
    """The state of a script whose framework finds its own position. It is loaded on arrival."""

    def __init__(self, registered: RegisteredState, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._registered = registered
        self.num_agreed = Counter[int]()  # calls of `me.agree`, by epoch
        self.loop_starts: dict[int, int] = {}  # the run's epochs before each loop over `me.epochs`
        self.has_missed_steps = False  # that another agent of this run has taken
        self._thread = threading.get_ident()  # of the script
        self.files: ReplayedFiles | None = None  # of a queued script
        self.replayed: ReplayedVariables | None = None

    def variables(self) -> ScriptVariables:
        """Return the script's variables. Call this in its own thread, or while it waits."""
        return ScriptVariables(sys._current_frames().get(self._thread))

    def restored_keys(self) -> set[Key]:
        """Return the variables that an agent receives when it joins."""
        addresses = set(map(id, self._registered.objects.values()))
        return {key for key, value in self.variables().search() if id(value) in addresses}

    @property
    def is_behind(self) -> bool:
        """Whether a state has arrived that is not loaded yet."""
        return False

    @property
    def has_later_weights(self) -> bool:
        """Whether the restored weights are from a later epoch than the script has reached."""
        return False

    @property
    def needs_catch_up(self) -> bool:
        return False

    def state_dict(self) -> State:
        state = {"registered": self._registered.state_dict(), "agreed": dict(self.num_agreed)}
        state |= {"variables": self.replayed.state_dict()} if self.replayed else {}
        return state | ({"files": self.files.state_dict()} if self.files else {})

    def load_state_dict(self, state: State) -> None:
        self._note_arrival(state)
        self._registered.load_state_dict(state["registered"])
        self.num_agreed = Counter(state["agreed"])

    def _note_arrival(self, state: State) -> None:
        self.has_missed_steps = True
        if self.files is not None:
            self.files.saved = state.get("files", {})
        if self.replayed is not None:
            self.replayed.saved = state.get("variables", {})

    def end_replay(self) -> None:
        """Note that the script has reached the position of its checkpoint."""
        if self.files is not None:
            lost = self.replayed.restore(self.files.is_main()) if self.replayed else []
            if names := ", ".join(lost + self.files.end_replay()[:5]):
                self._warn(LOST_WARNING.format(names=names))

    def catch_up(self, is_final: bool) -> None:
        """Do nothing, because the framework passes over finished steps itself."""

    def repeat_step(self) -> None:
        """Do nothing, because the framework notices a repeated step itself."""

    def begin_epoch(self) -> None:
        """Note that `me.epochs` is about to begin an epoch, or has none left."""

    def agree(self, key: str, text: str, share: Callable[[str], str]) -> str:
        """Propose a value to the other agents through `share`, and return the agreed one."""
        return share(text)


class LoopState(ScriptState):
    """The state of a script that is led to the position at which the state was read."""

    def __init__(
        self,
        registered: RegisteredState,
        loop: ScriptLoop,
        warn: Callable[[str], None],
        has_schedulers: bool,
        send: Callable[[IndexMiscounted], None],
    ) -> None:
        super().__init__(registered, warn)
        self._loop = loop
        self._has_schedulers = has_schedulers
        self._send = send
        self._observed = ObservedState(loop.model, loop.accumulate)
        self._numbers = ChangedNumbers()
        self._position = BEFORE_BATCH
        self._frame: FrameType | None = None  # set while the script waits
        self._step: State = {}  # describes the script's latest optimizer step
        self._settings = self._read_settings()  # as the worker has left them
        self._num_edits = Counter[str]()  # of these settings, within and between epochs
        norms = (each for each in loop.model.modules() if isinstance(each, nn.SyncBatchNorm))
        self._shared_norms, self._saved_statistics = nn.ModuleList(norms), list[Tensor]()
        self._pending: State | None = None
        self._early_updates: set[Leaf] = set()  # before the backward pass of a repeated step
        self._unrestored_rate: float | None = None  # which the script set before it had the state
        self._has_reached_step = False  # of the pending state
        self._loaded_epoch = -1  # of a loaded state's latest step, until the script takes its own
        self._epoch_values: dict[str, tuple[int, str]] = {}  # agreed after this many epochs

    @property
    def is_behind(self) -> bool:
        if self._pending is None:
            return False
        return not (self._has_reached_step and self._pending["position"] == IN_REPEATED_STEP)

    @property
    def has_later_weights(self) -> bool:
        return self._loop.num_epochs <= self._loaded_epoch and not self._loop.is_over

    @property
    def needs_catch_up(self) -> bool:
        return self._pending is not None and not self._has_reached_step

    def restored_keys(self) -> set[Key]:
        self._observed.find_results(self.variables())
        results = (key for key, *_ in self._observed.results_state({}))
        counters = (key for key, each in self._observed.counters.items() if each.stride)
        return {*super().restored_keys(), *results, *counters}

    def restored_values(self) -> State:
        """Return the script's values that a joining agent receives, by name."""
        self._observed.find_results(self.variables())
        results = self._observed.results_state(self._registered.objects)
        return self._registered.state_dict() | {".".join(key[1:]): each for key, _, each in results}

    def restarted_index(self, is_last_epoch: bool) -> str:
        """Name a loop index that would start again on an agent that joins in this epoch."""
        scopes = ("epoch",) if is_last_epoch else ("epoch", "")
        counters = self._observed.counters.items() if self._position == IN_STEP else ()
        indices = ((key, each) for key, each in counters if each.is_loop_index and each.stride)
        return next((key[-1] for key, each in indices if each.scope in scopes), "")

    # -- called by the script ---------------------------------------------------------------------

    @contextmanager
    def waiting(self, response: object) -> Iterator[None]:
        """Observe the script while it waits for the worker after this response."""
        self._frame = _script_frame()
        # A script that has prefetched from the next epoch begins it without leaving its step.
        if not (response is True and self._loop.is_ending_step):
            self._arrive(response)
        try:
            yield
        finally:
            self._frame, self._settings = None, self._read_settings()
            self._saved_statistics = [buffer.clone() for buffer in self._shared_norms.buffers()]

    def _arrive(self, response: object) -> None:
        if response is True or isinstance(response, StepSkipped):
            self._position = BEFORE_BATCH
        elif response is False or response is None or isinstance(response, Exception):
            self._position = ENDED
        else:
            self._position = IN_STEP
        if self._position != ENDED:
            self._observe(is_batch_done=response is not True)

    def _observe(self, is_batch_done: bool) -> None:
        epoch = self._loop.num_epochs - 1
        settings = self._read_settings()
        is_new_epoch = epoch != self._step.get("epoch")
        if self._pending is None and settings != self._settings:
            self._num_edits["between" if is_new_epoch else "within"] += 1
        is_due = self._pending and (is_batch_done or self._pending["position"] == ENDED)
        if is_due and self._has_reached_step:
            self._load_pending(ScriptVariables(self._frame))
        self._observed.has_gap |= is_batch_done and self._position != IN_STEP
        if self._pending is None and self._position == IN_STEP:
            self._loaded_epoch = -1
            settings = self._read_settings()  # loading a state may have changed them
            self._check_rate(settings)
            variables = ScriptVariables(self._frame)
            self._report_numbers(variables)  # of a state that needed no catching up
            self._numbers.observe_step(variables)
            self._observed.observe_step(variables, is_new_epoch)
            num_agreed = (
                0 if is_new_epoch else self._step["agreed"][1],
                self.num_agreed[epoch + 1],
            )
            self._step = {"epoch": epoch, "settings": settings, "agreed": num_agreed}
            self._step["ends_iteration"] = self._loop.has_ended_iteration

    def _check_rate(self, settings: list[dict[str, Any]]) -> None:
        """Warn if the first step after catching up shows that a schedule has started again."""
        unrestored, self._unrestored_rate = self._unrestored_rate, None
        if unrestored is None or not self._sets_rate_in_epochs:
            return
        now = settings[0].get("lr", 0.0)
        before = self._step["settings"][0].get("lr", 0.0)
        if RESTART_RATIO * abs(now - unrestored) < abs(now - before):
            self._warn(RESTARTED_RATE_WARNING.format(now=now, before=before))

    def rewind_for_repeated_step(self) -> None:
        """Undo the updates that followed an interrupted step, before its next forward pass."""
        state = self._pending
        if state is None or state["position"] != IN_REPEATED_STEP or not self._has_reached_step:
            return
        variables = ScriptVariables(_script_frame())
        # The counters were set back already, and may be a part of the registered state.
        keys = [key for key, counter in self._observed.counters.items() if counter.stride]
        counts = [(key, each.value) for key in keys if (each := variables.get(key))]
        self._registered.load_state_dict(state["registered"])
        self._observed.load_results(variables, state["results"])
        for key, count in counts:
            if type(count) is int and (variable := variables.get(key)):
                variable.assign(count)

    def note_early_updates(self) -> None:
        """Note the values that a repeated step has updated before it has computed its loss."""
        state = self._pending
        if state is not None and state["position"] == IN_REPEATED_STEP and self._has_reached_step:
            self._early_updates = {*self._updated(state, ScriptVariables(_script_frame()))}

    def begin_epoch(self) -> None:
        if self._pending and self._has_reached_step and self._pending["position"] == ENDED:
            self._load_pending(ScriptVariables(_script_frame()))

    def agree(self, key: str, text: str, share: Callable[[str], str]) -> str:
        """Repeat the values of finished epochs, whose weights a resumed script no longer has."""
        if self._loop.is_in_epoch:
            return share(text)
        num_epochs, text = self._epoch_values.get(key, (self._loop.num_epochs, text))
        self._epoch_values[key] = num_epochs, share(text)
        return self._epoch_values[key][1]

    # -- called by the worker, while the script waits ---------------------------------------------

    def state_dict(self) -> State:
        if self._pending is not None:
            return self._pending
        self._observed.find_results(ScriptVariables(self._frame))
        # The latest values are left out, so that a run can be resumed after it has stopped early.
        values = {k: v for k, v in self._epoch_values.items() if v[0] < self._loop.num_epochs}
        return super().state_dict() | {
            "epoch_values": values,
            "loop_starts": dict(self.loop_starts),
            "position": self._position,
            "epoch": self._loop.num_epochs - 1,
            "step": self._step,
            "settings": self._read_settings(),
            "edits": dict(self._num_edits),
            "counters": [(key, asdict(each)) for key, each in self._observed.counters.items()],
            "reassigned": sorted(self._observed.reassigned),
            "results": self._observed.results_state(self._registered.objects),
            "numbers": self._numbers.state_dict(),
        }

    def load_state_dict(self, state: State) -> None:
        """Keep a state until the script has reached its position."""
        state = migrate_script_loop(state)
        self._note_arrival(state)
        self._pending = None
        self._epoch_values |= state["epoch_values"]
        self.loop_starts |= state["loop_starts"]
        self._loaded_epoch = state["step"].get("epoch", -1)
        self._num_edits = Counter(state["edits"])
        is_replayed = state.get("variables") and self.replayed and state["position"] != ENDED
        self._numbers.load_state_dict({} if is_replayed else state["numbers"])
        has_counters = bool(state["counters"])  # after one step, any integer may be a counter
        sets_rate = self._sets_rate_in_epochs or (self._num_edits and not self._has_schedulers)
        has_state = has_counters or sets_rate or state["registered"] or state["results"]
        # The code after that step has not run yet, and may end an epoch.
        is_cut_off = state.get("is_interrupted") and state["position"] == IN_STEP
        is_led = has_state or is_cut_off or self.files
        if (step := state["step"]) and (is_led or any(step["agreed"])):
            self._pending = state
            self._has_reached_step = False
        else:
            self.end_replay()

    def catch_up(self, is_final: bool) -> None:
        """Lead the script to the position of the pending state, and load the state there."""
        state = self._pending
        assert state is not None
        epoch = max(state["step"]["epoch"], self._loop.num_epochs - 1)
        with suppress(LoopEnded):  # the worker's next request finds that too
            self._take_idle_steps(1, epoch)
            self._take_idle_steps(self._num_steps_to_replay(state), epoch)
            self._unrestored_rate = self._read_settings()[0].get("lr")
            if state["step"].get("ends_iteration"):
                with suppress(StepSkipped):
                    self._loop.idle_step(epoch, followed_by="end of epoch")
            self._load_step(state)
            if state["position"] == BEFORE_BATCH:
                self._loop.request_epoch(state["epoch"])
            if is_final or state["position"] in (IN_STEP, BEFORE_BATCH):
                self._load_pending(ScriptVariables(self._frame))
        self._has_reached_step = True

    def repeat_step(self) -> None:
        """Undo what the script does between the interrupted step and its repetition."""
        restore_buffers(self._shared_norms, self._saved_statistics)
        if self._position == IN_STEP and self._pending is None:
            self._observed.keep_first_results()
            self._pending = state = copy_to_cpu(self.state_dict()) | {"position": IN_REPEATED_STEP}
            self._load_step(state)

    def _take_idle_steps(self, num: int, epoch: int) -> None:
        self._loop.round_plan = None
        for _ in range(num):
            with suppress(StepSkipped):
                self._loop.idle_step(epoch)

    def _num_steps_to_replay(self, state: State) -> int:
        """Return how far a loop index is behind, since only further steps can advance it."""
        variables = ScriptVariables(self._frame)
        is_exact = self.files and self.files.is_main()
        num = 0
        for key, counter in _counters_of(state).items():
            variable = variables.get(key) if counter.is_loop_index and counter.stride else None
            may_matter = counter.scope != "epoch" or self._sets_rate_in_epochs or self._loop.turns
            if variable and (may_matter or is_exact) and type(variable.value) is int:
                num = max(num, (counter.value - variable.value) // counter.stride)
        return num

    def _load_step(self, state: State) -> None:
        """Load the part of a state that was read during the latest optimizer step."""
        variables = ScriptVariables(self._frame)
        counters = _counters_of(state)
        self._step = state["step"]
        self._has_reached_step = True
        is_repeated = state["position"] == IN_REPEATED_STEP
        self._report_numbers(variables, state)
        self.num_agreed[self._step["epoch"] + 1] = self._step["agreed"][not is_repeated]
        for key in self._observed.load_counters(variables, counters):
            is_checked_later = is_repeated and counters[key].is_loop_index and variables.get(key)
            if not is_checked_later and (counters[key].scope == "run" or self._sets_rate_in_epochs):
                self._warn_of(key)
        if is_repeated:  # the gradient may depend on this state, such as on an averaged teacher
            self._registered.load_state_dict(state["registered"])
            self._observed.load_results(variables, state["results"])
            self._observed.load_counters(variables, counters)
        if state["position"] == ENDED:  # the script now repeats the end of its last epoch
            self._observed.load_results(variables, state["results"])
            if not self._has_schedulers:
                self._write_settings(self._step["settings"])

    def _load_pending(self, variables: ScriptVariables) -> None:
        state, self._pending = self._pending, None
        assert state is not None
        results = state["results"]
        self.end_replay()
        if self.files is not None and state["position"] == IN_STEP:
            self._loaded_epoch = -1  # The interrupted script has not saved this epoch's weights.
        if state["position"] == IN_REPEATED_STEP:
            self._check_updates(state, variables)
            self._observed.rewind_first_step(variables)
            self._check_indices(state, variables)
            self._numbers.load_state_dict(state["numbers"])
            self._report_numbers(variables, state)
        if state["position"] == ENDED:  # only what is changed in place is newer than the last step
            results = [each for each in results if each[0] not in state["reassigned"]]
        else:
            self._write_settings(state["settings"])
        self._registered.load_state_dict(state["registered"])
        for name in state["registered"].keys() - self._registered.objects.keys():
            self._warn(UNREGISTERED_WARNING.format(name=name))
        self.num_agreed = Counter(state["agreed"])
        for key in self._observed.load_results(variables, results):
            self._warn_of(key)

    def _report_numbers(self, variables: ScriptVariables, state: State | None = None) -> None:
        """Name the changed numbers that loading this state does not restore."""
        restored = [key for key, *_ in (*state["counters"], *state["results"])] if state else []
        if keys := self._numbers.unrestored(variables, restored, self._registered.objects.values()):
            self._warn(unrestored_warning(keys, REGISTER_REMEDY))

    def _warn_of(self, key: Key) -> None:
        self._warn(NOT_RESTORED_WARNING.format(name=".".join(key[1:])))

    def _check_updates(self, state: State, variables: ScriptVariables) -> None:
        """Name the state that a repeated step has left with other values than its first try."""
        early, self._early_updates = self._early_updates, set()
        # After one step, any integer may be a counter, which `rewind_first_step` sets back.
        is_first_step = any(not fields["stride"] for _, fields in state["counters"])
        for leaf, value in self._updated(state, variables).items():
            is_array = isinstance(value, Tensor) and value.ndim > 0
            # A single number that changes only after the backward pass is a count or a total.
            if is_array or (leaf in early and not (is_first_step and type(value) is int)):
                self._warn(UPDATED_TWICE_WARNING.format(name=leaf[0]))

    def _updated(self, state: State, variables: ScriptVariables) -> dict[Leaf, object]:
        """Return the script's tensors and numbers that differ from those of a saved state."""
        objects = self._registered.objects
        compared = [(name, objects.get(name), saved) for name, saved in state["registered"].items()]
        for key, _, saved in state["results"]:
            if variable := variables.get(key):
                compared.append((".".join(key[1:]), variable.value, saved))
        updated: dict[Leaf, object] = {}
        for name, own, saved in compared:
            pairs = enumerate(zip(tree_leaves(state_of(own)), tree_leaves(saved), strict=False))
            updated |= {(name, at): one for at, (one, other) in pairs if _differ(one, other)}
        return updated

    def _check_indices(self, state: State, variables: ScriptVariables) -> None:
        """Report the loop indices that are higher in a repeated step than in the first attempt."""
        has_new_rate = self._read_settings() != state["step"]["settings"]
        for key, fields in state["counters"]:
            counter, variable = StepCounter(**fields), variables.get(key)
            value = variable.value if variable and counter.is_loop_index else None
            if type(value) is int and value > counter.value:
                matters = counter.scope == "run" or (has_new_rate and self._sets_rate_in_epochs)
                self._send(IndexMiscounted(variable=key[-1], affects_training=matters))

    @property
    def _sets_rate_in_epochs(self) -> bool:
        return self._num_edits["within"] > self._has_schedulers  # their first call is an edit

    def _read_settings(self) -> list[dict[str, Any]]:
        """Return the hyperparameters of the optimizer, which a script may set by hand."""
        return [
            {name: value for name, value in group.items() if isinstance(value, float | tuple)}
            for group in self._loop.optimizer.param_groups
        ]

    def _write_settings(self, settings: list[dict[str, Any]]) -> None:
        for group, values in zip(self._loop.optimizer.param_groups, settings, strict=False):
            group.update(values)


def _counters_of(state: State) -> dict[Key, StepCounter]:
    """Return a state's counters, which go back by one step if that step is to be repeated."""
    counters = {key: StepCounter(**fields) for key, fields in state["counters"]}
    for counter in counters.values() if state["position"] == IN_REPEATED_STEP else ():
        counter.value -= counter.stride
    return counters


def _differ(one: object, other: object) -> bool:
    """Return whether two values are unequal tensors or unequal numbers."""
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        return not one.cpu().to_dense().equal(other.cpu().to_dense())
    if isinstance(one, float) and math.isnan(one):
        return False
    return isinstance(one, int | float) and isinstance(other, int | float) and one != other


def _script_frame() -> FrameType | None:
    """Return a frame of the caller's stack that stays on it while a context manager is open."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals["__name__"] in (__name__, "contextlib"):
        frame = frame.f_back
    return frame
