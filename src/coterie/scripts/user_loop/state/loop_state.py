"""Leads a hand-written loop to the position at which a state was read, and loads the state there.

The script gets there with steps whose gradients are discarded.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from torch import Tensor, nn

from coterie.cluster.transport.control.messages import RestartNeeded, WireMessage
from coterie.errors import CoterieError, JobError
from coterie.migrations.checkpoints import migrate_script_loop
from coterie.scripts.ranks.restore.loops import holds_results
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.state.index_shift import IndexShift
from coterie.scripts.user_loop.state.recent_values import RecentValues
from coterie.scripts.user_loop.state.registered_state import RegisteredState, restore
from coterie.scripts.user_loop.state.script_state import MISSING_ERROR, ScriptState, State
from coterie.scripts.user_loop.state.script_variables import Key, ScriptVariables, Variable
from coterie.scripts.user_loop.steps.open_step import restore_buffers
from coterie.training.serialization import copy_to_cpu
from coterie.training.user_loop import LoopEnded, StepSkipped

# The positions at which a script waits. A repeated step is one that a failure has interrupted.
IN_STEP = "step"
IN_REPEATED_STEP = "repeated-step"
BEFORE_BATCH = "batch"
ENDED = "ended"
MAX_STEPS_TO_SITE = 100  # that a script may take between two of its calls of `optimizer.step`
INDEX_ERROR = (
    "The script cannot continue after a failure or a resume, because its loop over `{name}` does "
    "not reach {value:,} again. Keep the loops of the script as they were, or start a new run."
)
AHEAD_ERROR = (
    "The script cannot continue after a failure or a resume, because its loop over `{name}` is "
    "already past {value:,}. If the script loads its own checkpoint, start a new run, which "
    "continues from there. Or let the loop begin where it first did, and run again with --resume."
)
LAST_STEP_REASON = "An interrupted step cannot be repeated, because its loop has read to its end."
UNSAVED_ERROR = (
    "This checkpoint does not hold {names}, which the script keeps from one epoch to the next. "
    "Load the weights in the script, and start a new run."
)
EXPRESSION_ERROR = (
    "The script cannot continue after a failure or a resume, because line {line} of {file} holds "
    "earlier results while it trains, as `total += train()` does. Assign the result of that call "
    "to a variable first, and run again with --resume."
)


class LoopState(ScriptState):
    """The state of a script that iterates over a prepared loader."""

    def __init__(
        self,
        registered: RegisteredState,
        send: Callable[[WireMessage], None],
        loop: ScriptLoop,
        has_schedulers: bool,
    ) -> None:
        super().__init__(registered, send)
        self._loop = loop
        self._has_schedulers = has_schedulers
        self._position = BEFORE_BATCH
        self._step: State = {}  # describes the script's latest optimizer step
        self._step_indices: set[Key] = set()  # that advance within an epoch
        self._in_steps: list[RecentValues] = []  # the values in its last one or two steps
        self._sites: list[object] = []  # of its steps since an index has changed
        norms = (each for each in loop.model.modules() if isinstance(each, nn.SyncBatchNorm))
        self._shared_norms, self._saved_statistics = nn.ModuleList(norms), list[Tensor]()
        self._pending: State | None = None
        self._has_reached_step = False  # of the pending state
        self._loaded_epoch = -1  # of a loaded state's latest step, until the script takes its own
        self._epoch_values: dict[str, tuple[int, str]] = {}  # agreed after this many epochs
        self._had_ended = False  # whether that state was read after this code
        self._refusal: CoterieError | None = None  # for the script's thread to raise
        self.num_step_batches = loop.accumulate
        self.is_own = self._is_prefetched

    @property
    def is_behind(self) -> bool:
        if self._pending is None:
            return False
        return not (self._has_reached_step and self._pending["position"] == IN_REPEATED_STEP)

    @property
    def is_replaying(self) -> bool:
        return self._pending is not None or (self._closing is not None and self._had_ended)

    @property
    def has_later_weights(self) -> bool:
        return self._loop.num_epochs <= self._loaded_epoch and not self._loop.is_over

    @property
    def needs_catch_up(self) -> bool:
        return self._pending is not None and not self._has_reached_step

    def _is_prefetched(self, root: str, value: Any) -> bool:
        """Return whether a variable may hold the next batch that this agent has received."""
        if not self._loop.reads_ahead or self.replayed is None:
            return False
        return self.replayed.is_new_batch(root, value)

    # -- called by the script ---------------------------------------------------------------------

    @contextmanager
    def waiting(self, response: object) -> Iterator[None]:
        """Observe the script while it waits for the worker after this response."""
        self._end_closing()
        # A script that has prefetched from the next epoch begins it without leaving its step.
        if not (response is True and self._loop.is_ending_step):
            self._arrive(response)
        try:
            yield
        finally:
            self._saved_statistics = [buffer.clone() for buffer in self._shared_norms.buffers()]
        if self._refusal is not None:
            raise self._refusal
        if (state := self._ended) is not None:
            self._ended = None
            self._had_ended = state["position"] == ENDED
            self._begin_closing(state.get("variables", {}), self._had_ended)

    def _arrive(self, response: object) -> None:
        if response is True or isinstance(response, StepSkipped):
            self._position = BEFORE_BATCH
        elif response is False or response is None or isinstance(response, Exception):
            self._position = ENDED
            return
        else:
            self._position = IN_STEP
        if response is not True:
            self._end_repetition()
        if self._position == IN_STEP:
            self._note_step()

    def _note_step(self) -> None:
        script = self.variables()
        indices = list(script.indices().items())
        if indices != self._step.get("indices"):
            self._sites = []
        if (site := list(script.sites.values())) not in self._sites:
            self._sites.append(site)
        epoch = self._loop.num_epochs - 1
        if epoch == self._step.get("epoch"):
            earlier = dict(self._step["indices"])
            self._step_indices |= {key for key, n in indices if earlier.get(key, n) != n}
        before = self._step["agreed"][1] if epoch == self._step.get("epoch") else 0
        self._step = {
            "epoch": epoch,
            "number": self._step.get("number", 0) + 1,
            "settings": self._read_settings(),
            "agreed": (before, self.num_agreed[epoch + 1]),
            "ends_iteration": self._loop.has_ended_iteration,
            "indices": indices,
            "site": self._sites.index(site),
        }
        if self._pending is None:
            self._loaded_epoch = -1
            self._remember(script)

    def _remember(self, script: ScriptVariables) -> None:
        earlier = self._in_steps[-1:] if self._loop.reads_ahead else []
        self._in_steps = [*earlier, self._recent(script, script.is_live)]

    def begin_step(self, is_new_epoch: bool = False) -> None:
        self._end_closing()
        self._require_variables()
        state = self._pending
        if state is None:
            super().begin_step(not self._loop.has_stepped)
        elif self._has_reached_step and "before_step" in state:
            if self._repetition is None:  # This script has joined after the first attempt.
                self._load_values(state | state["before_step"])
                self._first_indices = dict(state["step"]["indices"])
                self._is_repeating = True
            self._pending = {key: each for key, each in state.items() if key != "before_step"}
            self._pending["is_rewound"] = True
            super().begin_step()

    def _require_variables(self) -> None:
        """Raise JobError if a checkpoint lacks a number that the script keeps between epochs."""
        known, self.known_keys = self.known_keys, None
        if known is not None and (keys := set(self.variables().lasting_numbers()) - known):
            names = ", ".join(sorted(f"`{name}`" for _, name in keys))
            raise JobError(UNSAVED_ERROR.format(names=names))

    def _end_repetition(self) -> None:
        """Finish the second attempt at an interrupted step."""
        state = self._pending
        if state is None or state["position"] != IN_REPEATED_STEP or not self._has_reached_step:
            return
        self._pending = None
        self._repetition = None
        self._is_repeating = False
        self.mute.end()
        if "is_rewound" in state:
            self.end_attempt()
        else:  # A loop that prefetches has no start of a step, so its first attempt counts.
            script = self.variables()
            self._restart_for(self._advanced_indices(script))
            self._load_values(state, lambda root, value: not self._is_carried(root, value))
        self._write_settings(state["settings"])
        self.num_agreed = Counter(state["agreed"])

    def _is_carried(self, root: str, value: Any) -> bool:
        assert self.replayed is not None
        return self.replayed.is_kept(self.variables(), root) and not self._is_prefetched(
            root, value
        )

    def agree(self, key: str, text: str, share: Callable[[str], str]) -> str:
        """Repeat the values of finished epochs, whose weights a resumed script no longer has."""
        if self._loop.is_in_epoch:
            return share(text)
        num_epochs, text = self._epoch_values.get(key, (self._loop.num_epochs, text))
        self._epoch_values[key] = num_epochs, share(text)
        return self._epoch_values[key][1]

    # -- called by the worker, while the script waits ---------------------------------------------

    def _read(self) -> State:
        if (loaded := self._pending or self._ended) is not None:
            return loaded
        state = super()._read()
        if self._position == ENDED and self._in_steps:  # Its functions have returned.
            state |= self._values_at(self._in_steps[-1])
        # The latest values are left out, so that a run can be resumed after it has stopped early.
        values = {k: v for k, v in self._epoch_values.items() if v[0] < self._loop.num_epochs}
        return state | {
            "epoch_values": values,
            "loop_starts": dict(self.loop_starts),
            "position": self._position,
            "epoch": self._loop.num_epochs - 1,
            "step": self._step,
            "settings": self._read_settings(),
            "running": list(self.variables().indices()),
        }

    def load_state_dict(self, state: State) -> None:
        """Keep a state until the script has reached its position."""
        state = migrate_script_loop(state)
        self._note_arrival(state)
        if "variables" not in state and state["step"]:
            self.known_keys = {key for key, _ in state["assigned"]}
        self._epoch_values |= state["epoch_values"]
        self.loop_starts |= state["loop_starts"]
        self._loaded_epoch = state["step"].get("epoch", -1)
        self._pending = state if state["step"] else None
        self._ended = None
        self._has_reached_step = False
        if self._pending is None:
            self.release_files()

    def catch_up(self, is_final: bool) -> None:
        """Lead the script to the position of the pending state, and load the state there."""
        state = self._pending
        assert state is not None
        try:
            with suppress(LoopEnded):  # The worker's next request finds that too.
                self._reach(state)
        except CoterieError as error:
            self._refusal = error
        self._has_reached_step = True

    def _reach(self, state: State) -> None:
        step = state["step"]
        epoch = max(step["epoch"], self._loop.num_epochs - 1)
        self._lead_to_step(state, epoch)
        if step.get("ends_iteration"):
            with suppress(StepSkipped):
                self._loop.idle_step(epoch, followed_by="end of epoch")
        self._step = step
        is_repeated = state["position"] == IN_REPEATED_STEP
        self.num_agreed[step["epoch"] + 1] = step["agreed"][not is_repeated]
        if state["position"] == BEFORE_BATCH:
            self._loop.request_epoch(state["epoch"])
        if "before_step" not in state:
            self._load_values(state)
        if not is_repeated:
            self._finish_loading(state)

    def _lead_to_step(self, state: State, epoch: int) -> None:
        """Take idle steps until the script's `for` statements have the state's indices."""
        step = state["step"]
        wanted = dict(step["indices"])
        if state["position"] == BEFORE_BATCH:  # The loops of a finished epoch do not matter.
            wanted = {key: n for key, n in wanted.items() if key in state["running"]}
        self._loop.round_plan = None
        num_extra = 0
        for _ in range(step["number"] + MAX_STEPS_TO_SITE):
            with suppress(StepSkipped):
                self._loop.idle_step(epoch)
            own = self.variables().indices()
            key = next((key for key, n in wanted.items() if own.get(key, n) != n), None)
            if key is not None and own[key] > wanted[key]:
                # With no more steps than the saved script, this loop must have begun further on.
                is_early = epoch == step["epoch"] and self._step["number"] <= step["number"]
                if is_early and key == next(iter(wanted)):
                    self._refuse(AHEAD_ERROR.format(name=key[1], value=wanted[key]))
                return
            if key is None:
                num_extra += 1
                if self._step.get("site", 0) >= step["site"] or num_extra >= MAX_STEPS_TO_SITE:
                    return
        if key is not None:
            self._refuse(INDEX_ERROR.format(name=key[1], value=wanted[key]))

    def _load_values(self, state: State, is_own: Callable[[str, Any], bool] | None = None) -> None:
        if names := sorted(state["registered"].keys() - self._registered.objects.keys()):
            raise JobError(MISSING_ERROR.format(names=", ".join(f"`{each}`" for each in names)))
        self._registered.load_state_dict(state["registered"])
        script = self.variables()
        for key, saved in state["assigned"]:
            if variable := script.get(key):
                variable.assign(restore(variable.value, saved))
        if state.get("variables"):
            outcome = self._assign(state["variables"], self.is_main(), is_own or self.is_own)
            self._check(outcome)
            for _, frame in script.scopes.values() if is_own is None else ():
                is_plain = frame and not frame.f_code.co_flags & inspect.CO_GENERATOR
                if frame and is_plain and holds_results(frame, outcome.replaced):
                    file = frame.f_code.co_filename
                    self._refuse(EXPRESSION_ERROR.format(line=frame.f_lineno, file=file))
        self.release_files()

    def _finish_loading(self, state: State) -> None:
        self._pending = None
        self._remember(self.variables())
        if state["position"] == ENDED:
            if not self._has_schedulers:
                self._write_settings(state["step"]["settings"])
        else:
            self._write_settings(state["settings"])
            self.num_agreed = Counter(state["agreed"])
        if self.files is not None and state["position"] == IN_STEP:
            self._loaded_epoch = -1  # The interrupted script has not saved this epoch's weights.
        elif state["position"] == ENDED or (state["position"] == IN_STEP and state.get("runs_on")):
            self._ended = state

    def repeat_step(self) -> None:
        """Undo what the script does between the interrupted step and its repetition."""
        restore_buffers(self._shared_norms, self._saved_statistics)
        if self._position != IN_STEP or self._pending is not None:
            return
        if self._loop.has_ended_iteration:
            self._send(RestartNeeded(reason=LAST_STEP_REASON))
        # No checkpoint may hold such a step, because its script would count it twice again.
        script = self.variables()
        running = self._step_indices & script.indices().keys()
        fixed = sorted(key[1] for key in running if not IndexShift.is_possible(script, key))
        self._restart_for([f"`{name}`" for name in fixed])
        state = copy_to_cpu(self._read()) | {"position": IN_REPEATED_STEP, "assigned": []}
        self.num_agreed[self._step["epoch"] + 1] = self._step["agreed"][0]
        if self._loop.reads_ahead or self._step_start is None:
            self._first_indices = self.variables().indices()
            self._set_numbers_back()
            # The loss may use them, and such a loop has no start of a step to set them back to.
            self._restart_for(self.replayed.averages(self.variables()) if self.replayed else [])
        else:
            self.prepare_repetition()
            state["before_step"] = self._repetition
        self._pending = state
        self._has_reached_step = True

    def _set_numbers_back(self) -> None:
        """Give the counters their values of the previous step, which the script advances."""
        script = self.variables()
        for earlier in self._in_steps[:-1]:
            for scope, (owner, frame) in script.scopes.items():
                for name, value in earlier.variables.scopes.get(scope, ({}, None))[0].items():
                    if type(value) in (int, float) and script.is_kept(scope, name):
                        Variable(owner, name, frame).assign(value)

    def _read_settings(self) -> list[dict[str, Any]]:
        """Return the hyperparameters of the optimizer, which a script may set by hand."""
        return [
            {name: value for name, value in group.items() if isinstance(value, float | tuple)}
            for group in self._loop.optimizer.param_groups
        ]

    def _write_settings(self, settings: list[dict[str, Any]]) -> None:
        for group, values in zip(self._loop.optimizer.param_groups, settings, strict=False):
            group.update(values)
