"""Leads a restarted script to its saved position, and gives it the saved state there.

A short training is repeated, which also rebuilds state that cannot be stored. A long one is
skipped: the loop runs for the first step and the last batch of each epoch, so that the script still
does whatever depends on the epoch, such as replacing its optimizer. If skipping does not provably
lead to the saved state, all ranks start again and repeat their steps.
"""

from __future__ import annotations

import copy
import gc
import math
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader

from coterie.errors import CheckpointError
from coterie.scripts.ranks.contract import RankLink
from coterie.scripts.ranks.restore.assign import MISSING, Assignment
from coterie.scripts.ranks.restore.capture import TRAINED, Capture, State
from coterie.scripts.ranks.restore.generators import (
    global_generators,
    read_generator,
    write_generator,
)
from coterie.scripts.ranks.restore.loops import (
    finished_loops,
    holds_results,
    loop_indices,
    outermost_iterator,
    script_frames,
)
from coterie.scripts.ranks.restore.observe import Batches, Training
from coterie.scripts.ranks.restore.origin import Start
from coterie.scripts.ranks.restore.position import LoaderPass, Position, order_sources
from coterie.scripts.ranks.restore.quiet import QuietScript
from coterie.scripts.ranks.restore.script_state import ScriptState
from coterie.scripts.ranks.restore.snapshots import Beginning, RankRecord, StoredSnapshot

MAX_REPEATED_S = 30.0
MAX_NAMES = 8
MAX_END_DISTANCE = 0.01  # of the weights' norm. GPUs do not repeat their steps bit for bit.

REPEATING_WARNING = (
    "Coterie cannot skip the finished batches of this script, so it repeats {num:,} steps without "
    "showing their output. To restart faster, let the script load its own checkpoint, or take the "
    "batches from one loader in a `for` statement and keep its state in numbers and tensors."
)
HANDED_OVER_WARNING = (
    "The script has loaded its own checkpoint, and passes on from there to Coterie's checkpoint of "
    "step {num:,}, with its output hidden and its files protected. `--restore-from script` would "
    "keep it at its own."
)
OTHER_SAMPLES_ERROR = (
    "The restarted script draws other samples than before, so it cannot continue within the epoch "
    "of step {num:,}. Restore the data if it has changed. Otherwise, seed the generators that "
    "shuffle it and start a new run, which can load the weights in the run folder."
)
OTHER_END_ERROR = (
    "Repeating the last steps of the finished run gave other weights, so {names} cannot be "
    "restored. If a setting has changed, such as a schedule that depends on the number of epochs, "
    "keep it for the finished epochs. Otherwise, start a new run that loads the saved weights."
)


class Diverged(BaseException):
    """The script does not do what it did before. Its `except Exception` must not hide that."""


class Refused(BaseException):
    """Carries a CheckpointError past the script's `except Exception`."""


class SkippingFailed(CheckpointError):
    """Skipping did not lead to the saved state, but repeating the finished steps may."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"The script could not skip its finished steps, because {cause}.")


def final_roots(training: Training) -> dict[str, Any]:
    """Return the optimizer state that the last snapshot stores beside the weights."""
    states = [
        [each.state.get(p, {}) for group in each.param_groups for p in group["params"]]
        for each in training.stepped
    ]
    return {TRAINED: states}


def part_for(rank: int, snapshot: StoredSnapshot, may_skip: bool) -> dict[str, Any]:
    """Return what a rank needs to catch up."""
    record = snapshot.records[rank]
    first = snapshot.records[0]
    positions = [Position(**each["position"]) for each in snapshot.records]
    counts = [[[*passes.values()] for passes in each.num_batches.values()] for each in positions]
    are_alike = all(each == counts[0] for each in counts)
    return {
        "record": {**record, "training_s": first["training_s"]},
        "tensors": {digest: snapshot.tensors[digest] for digest in record["digests"]},
        "can_skip": may_skip and are_alike and all(each.can_skip for each in positions),
        "end": snapshot.end,
    }


class CatchUp:
    """One rank's way from its first batch to the step of a snapshot."""

    def __init__(
        self, part: dict[str, Any], training: Training, link: RankLink, quiet: QuietScript
    ) -> None:
        self.record = record = RankRecord(**part["record"])
        self.beginning = Beginning(**record.beginning)
        self.state: ScriptState | None = None  # is set when the script requests its first batch
        self.is_skipping = self._has_arrived = self._is_handed_over = False
        self._has_drawn = False  # random numbers, for the batches that were skipped
        self._training = training
        self._link = link
        self._quiet = quiet
        self._position = Position(**record.position)
        self._target = LoaderPass(**record.source)
        # A snapshot between two epochs has no batch of its own pass to compare.
        is_between = not self._target.num_fetched and self._target.keeps_workers
        self._previous = LoaderPass(**record.previous) if is_between and record.previous else None
        self._saved = State(record.nodes, part["tensors"])
        self._end = part["end"]
        # The steps that follow the snapshot of a finished run are repeated without any output.
        self.log_ends = {} if self._end else record.log_ends
        self._can_skip: bool = part["can_skip"]
        self.num_steps: int = self._end["num_steps"] if self._end else self._position.num_steps
        self._num_last_fetched: int = self._end["num_fetched"] if self._end else 0
        self._batches = weakref.WeakValueDictionary[LoaderPass, Batches]()
        self._filler = MISSING  # stands for the batches that the script does not see
        gc.freeze()  # The search for a loop's iterator then ignores all imported objects.

    @property
    def is_complete(self) -> bool:
        """Whether the script has taken the last step that the snapshot covers."""
        return self._has_arrived and self._training.position.num_steps >= self.num_steps

    def begins_with(self, source: LoaderPass) -> bool:
        """Return whether a pass is the one in which the run took its first step."""
        return source.name == self.beginning.source

    def describe_start(self, file: str, written_s: float) -> Start:
        """Compare a script with how it began in the first place.

        Args:
            file: The newest earlier file that it has read.
            written_s: The Unix time of that file. A later checkpoint may be further in its epoch.
        """
        training = self._training
        beginning = self.beginning
        has_loaded = training.has_loaded_weights or training.has_loaded_optimizer
        return Start(
            file,
            has_other_weights=has_loaded and training.weights_digest() != beginning.weights_digest,
            has_moved=loop_indices(False) != beginning.indices,
            has_optimizer_state=training.has_loaded_optimizer,
            num_passes=self._count_left_out() if written_s <= self.record.unix_time_s else None,
        )

    def _count_left_out(self) -> int | None:
        """Return the passes of the epochs that the script omits, if it is close to the snapshot.

        A script that is more than an epoch behind may have been set back on purpose.
        """
        first = self.beginning.indices
        now = loop_indices(False)
        saved = self.record.outermost_index
        (key, start), target = self.beginning.source, self._target
        is_one_loop = (len(first), len(now)) == (1, 1) and target.key == key
        # Persistent workers must load every batch to reach their random state.
        can_leave_out = self._can_skip and not target.keeps_workers
        if not (can_leave_out and is_one_loop) or self._position.num_batches.keys() != {key}:
            return None
        numbers = sorted({*self._position.num_batches[key], target.number})  # one for each epoch
        if saved != first[0] + len(numbers) - 1 or now[0] < first[0]:
            return None
        # The snapshot may have been taken in a pass that only peeks, which is over by now.
        may_be_past = not target.num_trained and target.number != len(numbers) - 1
        return numbers[now[0] - first[0]] - start if may_be_past <= saved - now[0] <= 1 else None

    def begin(self, restored: Iterable[Path], is_handed_over: bool) -> None:
        """Begin to catch up.

        Args:
            restored: The files that have been put back after the script's set-up.
            is_handed_over: Whether the script begins at its own checkpoint.
        """
        is_long = self.record.training_s > MAX_REPEATED_S and self._position.num_steps > 1
        self._is_handed_over = is_handed_over
        self.is_skipping = is_handed_over or (is_long and self._can_skip)
        if is_handed_over:
            self._link.warn(HANDED_OVER_WARNING.format(num=self.num_steps))
        elif is_long and not self.is_skipping:
            self._link.warn(REPEATING_WARNING.format(num=self.num_steps))
        self.state = ScriptState(self._training, is_restoring=True)
        self._quiet.begin(self.beginning.unix_time_s, self.is_skipping, restored)

    def before_pass(self, source: LoaderPass, loader: DataLoader[Any]) -> None:
        """Give the passes that are compared with the snapshot the order that they had."""
        if self.state is None:  # The script may yet turn out to continue from its own checkpoint.
            return
        saved = self._target
        if self.is_skipping and self._previous and source.name == self._previous.name:
            saved = self._previous
        if source.name == saved.name and (order := saved.order):
            generators, samplers = order_sources(loader)
            for name in generators.keys() & order["generators"].keys():
                write_generator(generators[name], order["generators"][name])
            for sampler, epoch in zip(samplers, order["epochs"], strict=False):
                sampler.epoch = epoch

    def before_batch(self, source: LoaderPass) -> None:
        """Restore the state if the script has reached the saved position."""
        target = self._target
        is_there = (source.name, source.num_fetched) == (target.name, target.num_fetched)
        if is_there and not self._has_arrived:
            self._arrive(source)
        if not self.is_trailing(source):
            self.settle()

    def is_trailing(self, source: LoaderPass) -> bool:
        """Return whether the next batch is one that followed the last step of a finished run."""
        is_last_pass = self.is_complete and source is self._training.source
        return is_last_pass and source.num_fetched < self._num_last_fetched

    def fetch(self, batches: Batches) -> Any:
        """Return the next batch of a pass."""
        source = batches.source
        if self.is_skipping and self.state and (num_batches := self._num_batches(source)):
            self._batches[source] = batches
            if source.num_fetched >= num_batches:
                raise StopIteration
            if not source.num_fetched and source.name != self._target.name:
                self.state.reset_numbers()
            if self._filler is not MISSING:
                return copy.copy(self._filler)
        return next(batches.inner)

    def after_step(self) -> None:
        """Check that the script is on its way, and skip the batches that it need not see."""
        source = self._training.source
        if self._has_arrived:
            return
        if source is None or not self._num_batches(source):
            raise Diverged("it trains on other batches than before")
        num_wanted = self._num_batches(source) - 1
        if source.num_fetched >= num_wanted or (batches := self._batches.get(source)) is None:
            return
        if (outer := outermost_iterator(batches, source.num_generators or 0)) is None:
            raise Diverged("its loop cannot be advanced")
        random_states = self._random_states()
        if source.name != self._target.name and not source.keeps_workers:
            self._filler = next(batches.inner, MISSING)
        while source.num_fetched < num_wanted and next(outer, MISSING) is not MISSING:
            pass
        self._filler = MISSING
        self._has_drawn |= random_states != self._random_states()

    def _random_states(self) -> list[Any]:
        return [*map(read_generator, global_generators(self._training.device).values())]

    def settle(self) -> None:
        """Load the final weights once all steps have been repeated, unless they are equal."""
        if not self.is_complete or (end := self._end) is None:
            return
        self._end = None
        training = self._training
        training.strategy.synchronize()  # The run did so when it ended.
        if end["weights_digest"] not in (None, training.weights_digest()):
            assert self.state is not None
            is_far = _distance(training.model, end["weights"]) > MAX_END_DISTANCE
            if is_far and (names := self.state.results_since(self._saved)):
                raise Refused(CheckpointError(OTHER_END_ERROR.format(names=_listed(names))))
            training.model.load_state_dict(end["weights"], strict=False)
            roots = final_roots(training)
            saved = State(end["nodes"], end["tensors"])
            Assignment(Capture(roots), saved, training.device).restore(TRAINED, roots[TRAINED])

    def failure(self, cause: str) -> CheckpointError:
        """Return the error for a script that has not reached the saved position."""
        if self.is_skipping:
            return SkippingFailed(cause)
        return CheckpointError(
            f"The restarted script did not reach step {self.num_steps:,} of its checkpoint, "
            f"because {cause}. Resume with the same script, data and batch size, or start a new "
            "run."
        )

    def _num_batches(self, source: LoaderPass) -> int:
        return self._position.num_batches.get(source.key, {}).get(source.number, 0)

    def _check_hand_over(self, state: ScriptState, source: LoaderPass) -> None:
        """Raise Diverged if the script's own way to resume may interfere with the saved state."""
        if source.first_digest != self._target.first_digest:
            raise Diverged("its epoch has other batches than before")
        if names := state.stray_numbers(self._saved):
            raise Diverged(f"it has changed `{names[0]}` after loading its own checkpoint")

    def _has_other_previous_pass(self) -> bool:
        own = self._training.source
        if own is None or self._previous is None or own.name != self._previous.name:
            return False
        return own.first_digest != self._previous.first_digest

    def _check_batches(self, source: LoaderPass) -> None:
        """Raise an exception unless the script continues with the right batches."""
        target = self._target
        is_ahead = target.num_generators and target.num_fetched > target.num_trained
        if self.is_skipping and is_ahead and self._has_drawn:
            raise Diverged("it has fetched randomly augmented batches ahead")
        if source.first_digest == target.first_digest and not self._has_other_previous_pass():
            return
        # If even the first step had another batch, repeating the steps would not give these either.
        first_digests = self._training.position.first_digest, self._position.first_digest
        if self.is_skipping and (first_digests[0] == first_digests[1] or not all(first_digests)):
            raise Diverged("its epoch has other batches than before")
        # Unseeded augmentation differs between any two runs, but each sample must count once.
        has_same_samples = source.first_indices and source.first_indices == target.first_indices
        if target.num_fetched and not has_same_samples:
            raise Refused(CheckpointError(OTHER_SAMPLES_ERROR.format(num=self.num_steps)))

    def _arrive(self, source: LoaderPass) -> None:
        record = self.record
        target = self._target
        training = self._training
        if self.state is None or loop_indices(source.num_fetched > 0) != record.indices:
            raise Diverged("its loops have other indices than before")
        if self.is_skipping and finished_loops() != record.finished_loops:
            raise Diverged("it is in another loop than before")
        if self._is_handed_over:
            self._check_hand_over(self.state, source)
        self._check_batches(source)
        may_stand_in = self.is_skipping and not self._is_handed_over
        lost, replaced = self.state.restore(self._saved, may_stand_in)
        if self.is_skipping and any(holds_results(each, replaced) for each in script_frames()):
            raise Diverged("it trains within an expression such as `total += train()`")
        if lost and self.is_skipping:  # Repeated steps have rebuilt those values.
            raise Diverged(f"Coterie cannot restore {_listed(lost)}")
        source.num_trained = target.num_trained
        source.first_step = target.first_step
        training.position = self._position
        training.source = LoaderPass(**record.previous) if record.previous else source
        self._quiet.end_skipping()
        self.is_skipping = False
        self._has_arrived = True


def _listed(names: list[str]) -> str:
    shown = [f"`{name}`" for name in names[:MAX_NAMES]]
    return ", ".join(shown + ["others"] * bool(names[MAX_NAMES:]))


def _distance(model: nn.Module, weights: dict[str, Tensor]) -> float:
    """Return the distance of a model's trained parameters from other weights, relative to those."""
    named = model.named_parameters()
    pairs = [(p.detach(), weights[n]) for n, p in named if p.requires_grad and n in weights]
    error = math.hypot(*(float((own.cpu() - other).float().norm()) for own, other in pairs))
    return error / (math.hypot(*(float(other.float().norm()) for _, other in pairs)) or 1.0)
