"""Follows the script of a rank: reports its progress, and saves, restores and stops it."""

from __future__ import annotations

import contextlib
import gc
import math
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from coterie.cluster.transport.control.rank_messages import SUSPENDED
from coterie.errors import CheckpointError
from coterie.machine.dependencies.torch_internals import has_used_join
from coterie.machine.files.open_files import flush_open_files
from coterie.rounds.agents.runtime.preemption import exit_without_unwinding
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.runs.limits import INTERRUPTED, PROGRESS_INTERVAL_S, Limits
from coterie.scripts.files.write_watcher import current_watcher
from coterie.scripts.interruption import Interruption
from coterie.scripts.ranks.contract import RankLink, RankProgress, SnapshotSettings
from coterie.scripts.ranks.restore.attendant import MEETING_S, Attendant
from coterie.scripts.ranks.restore.capture import Capture, is_dense
from coterie.scripts.ranks.restore.catch_up import (
    CatchUp,
    Diverged,
    Refused,
    SkippingFailed,
    final_roots,
    part_for,
)
from coterie.scripts.ranks.restore.epoch_start import EpochCatchUp, EpochStart
from coterie.scripts.ranks.restore.generators import read_generator
from coterie.scripts.ranks.restore.logs import rewind_logs
from coterie.scripts.ranks.restore.loops import loop_indices, outermost_index
from coterie.scripts.ranks.restore.observe import Batches, Training
from coterie.scripts.ranks.restore.origin import (
    OwnCheckpointFailed,
    Start,
    has_resumed_itself,
    passes_to_leave_out,
)
from coterie.scripts.ranks.restore.outward_calls import guard_outward_calls
from coterie.scripts.ranks.restore.own_samples import without_samples
from coterie.scripts.ranks.restore.peers import Peers
from coterie.scripts.ranks.restore.position import LoaderPass, batch_digest, order_sources
from coterie.scripts.ranks.restore.quiet import QuietScript
from coterie.scripts.ranks.restore.restart import Restart
from coterie.scripts.ranks.restore.saving import MAX_MISSED, SAVE_WARNING, Saver, Schedule
from coterie.scripts.ranks.restore.script_state import ScriptState
from coterie.scripts.ranks.restore.snapshots import (
    Beginning,
    RankRecord,
    SnapshotWriter,
    StoredSnapshot,
    read_epoch_start,
    weights_of,
)
from coterie.scripts.ranks.restore.unrestored import UnrestoredUse
from coterie.scripts.ranks.strategy.attach import StrategyHooks
from coterie.scripts.user_loop.output.program_changes import protect_from_programs
from coterie.sync.real_ranks import is_plain
from coterie.training.optimizer_settings import check_scheduled_rates, scheduled_rates
from coterie.training.serialization import check_weights

MAX_STEPS_LATE = 10  # A loop that takes no batch for this long is stopped without a meeting.
HANDLER = "handler"  # the outcome of a meeting at which all ranks save, and then receive SIGTERM
TERMINATED = "terminated"  # why the ranks stop if the script has no handler for that signal

NOT_SAVED = "Coterie does not save this script's state, because {cause}."
NO_WRAPPER = "it does not wrap its model in DistributedDataParallel itself"
NO_LOADER = "its training loop takes no batches from a DataLoader"
SHARDED = "its ranks hold different parts of the model"
SEVERAL_TRAININGS = "it trains several models one after the other"
UNEVEN = "its ranks may not take the same steps"
OWN_CHECKPOINT = "it loads its own checkpoint"
OWN_CHECKPOINT_WARNING = (
    "The script has loaded its own checkpoint, so it continues from there as under torchrun, and "
    "steps are counted from 0. If that checkpoint lacks some state, such as that of the random "
    "generators, the result differs from that of an uninterrupted run. `--restore-from coterie` "
    "uses Coterie's checkpoint instead."
)
FINISHED_WARNING = (
    "The script had already finished training, so its output was not shown again and its files "
    "are unchanged. Raise its number of epochs to train further."
)
NO_EPOCHS_WARNING = (
    "Coterie cannot count the epochs of a script that takes no batches from a DataLoader. Limit "
    "the run with `until.steps` or `until.minutes` instead."
)
OTHER_SCRIPT_ERROR = (
    "The checkpoint belongs to a script that trains with DistributedDataParallel on a DataLoader, "
    "but the restarted script did not. Resume with the same script, or start a new run."
)


@contextlib.contextmanager
def following_training(link: RankLink, settings: SnapshotSettings) -> Iterator[None]:
    """Follow the script that runs within the block. A stopped script ends with SystemExit(0).

    Raises:
        CheckpointError: The restarted script does not reach the position of its snapshot.
    """
    follower = _Follower(link, settings)
    pid = os.getpid()
    error: BaseException | None = None
    hooks = follower.hooks.installed() if follower.hooks else contextlib.nullcontext()
    try:
        with follower.training.observed(follower), hooks:
            yield
    except BaseException as raised:
        if follower.interruption.was_delivered and not isinstance(raised, Exception):
            raise SystemExit(0) from None  # The rank has not failed.
        error = None if isinstance(raised, SystemExit) and not raised.code else raised
        raise
    finally:
        if os.getpid() == pid:
            with contextlib.closing(follower):
                follower.finish(error)


class _Follower:
    def __init__(self, link: RankLink, settings: SnapshotSettings) -> None:
        self.training = Training()
        self.writer = SnapshotWriter(link, settings.folder)
        self.interruption = Interruption(self._terminate)
        self.hooks = None if is_plain(settings.strategy) else StrategyHooks(self.training, settings)
        self._link = link
        self._settings = settings
        self._limits = Limits(settings.until)
        self._is_first = os.environ.get("RANK", "0") == "0"
        self._world_size = int(os.environ.get("WORLD_SIZE", 1))
        self._peers: Peers | None = None
        self._saver: Saver | None = None
        self._catch_up: CatchUp | None = None
        self._stored_weights: dict[str, torch.Tensor] = {}
        self._restart: Restart | None = None
        if settings.kept_folder is not None:
            self._restart = Restart(settings, settings.kept_folder, self.training)
        self._quiet = QuietScript() if settings.is_restoring else None  # is set while restoring
        self._guards = contextlib.ExitStack()  # while restoring
        if settings.is_restoring:
            self._guards.enter_context(guard_outward_calls(self._is_skipping, _diverge))
        self._passed_over: RankRecord | None = None  # in favour of the script's own checkpoint
        self._attendant = Attendant(link, self.training, self._handler_delay_s)
        self._cause = ""  # for which the state is not saved
        self._report_at_s = 0.0
        self._is_stopped = False

    # -- what the script does ---------------------------------------------------------------------

    def on_model(self, wrapper: DistributedDataParallel, is_from_script: bool) -> None:
        if self.hooks is not None:
            self.hooks.attach(wrapper, is_from_script)
        if not is_from_script:
            self._give_up(NO_WRAPPER)
        elif self.training.position.num_steps:
            self._give_up(SEVERAL_TRAININGS)
        elif not _spans_world(wrapper) or not self._is_model_whole:
            self._give_up(SHARDED)
        elif self._peers is None:
            self._peers = Peers()
            if self._quiet is not None:
                self._catch_up = self._create_catch_up(self._peers, self._quiet)

    def before_pass(self, source: LoaderPass, loader: DataLoader[Any]) -> None:
        if self._catch_up is not None:
            self._catch_up.before_pass(source, loader)
        if not self._cause and torch.is_grad_enabled():
            with contextlib.suppress(Exception):
                generators, samplers = order_sources(loader)
                states = {name: read_generator(each) for name, each in generators.items()}
                source.order = {"generators": states, "epochs": [int(s.epoch) for s in samplers]}

    def fetch(self, batches: Batches) -> Any:
        source = batches.source
        script_sigterm.hold_back()
        if not self.training.position.num_steps and not source.num_fetched:
            self._begin(batches)
        if self._catch_up is not None:
            self._stop_if_requested()
            self._catch_up.before_batch(source)
        is_repeated = self._catch_up is not None and self._catch_up.is_trailing(source)
        if not is_repeated and self._is_training_batch(source):
            self._finish_catching_up()
            if self._quiet is None:
                self._between_steps(source)
        batch = self._catch_up.fetch(batches) if self._catch_up else next(batches.inner)
        if not source.num_fetched and source.order:
            with contextlib.suppress(Exception):
                source.first_digest = batch_digest(batch)
        return batch

    def before_step(self, optimizer: Optimizer) -> None:
        script_sigterm.hold_back()
        if self.hooks is not None:
            self.hooks.check_attached()
        if self._quiet is not None:
            self._step_while_restoring()
        if (restart := self._restart) is not None and restart.is_starting:
            is_shared = self._is_model_whole and all(map(_spans_world, self.training.wrappers()))
            with _refusing():
                restart.before_first_step(optimizer, is_shared)
            if self._passed_over is not None:
                self._link.warn(OWN_CHECKPOINT_WARNING)
        if self._quiet is None and self._is_first and not self._is_stopped:
            if reason := self._limits.reached({"steps": self.training.position.num_steps}):
                self._stop(reason)
            is_alone = self._saver is None or self._saver.num_steps_late > MAX_STEPS_LATE
            if is_alone and self.training.strategy.is_synchronized:
                self._stop_if_requested()

    def after_step(self) -> None:
        training = self.training
        training.has_loaded_weights = False
        if self._catch_up is not None:
            self._catch_up.after_step()
            return
        if self._saver is None or training.source is None:
            self._give_up(NO_LOADER if self._peers else NO_WRAPPER)
        elif not training.source.is_even and any(map(has_used_join, training.wrappers())):
            self._give_up(UNEVEN)
        is_first_step = training.position.num_steps == 1
        if is_first_step and training.source is None and "epochs" in self._limits.until:
            self._link.warn(NO_EPOCHS_WARNING)
        if time.monotonic() >= self._report_at_s:
            self._report()

    def finish(self, error: BaseException | None) -> None:
        if self._restart is not None and self._restart.is_starting:
            self._end_while_starting(self._restart, error)
        if isinstance(error, UnrestoredUse):
            raise SkippingFailed(str(error)) from error
        if isinstance(error, Refused):
            raise error.args[0] from None
        if self._quiet is not None:
            self._end_while_restoring(error)
        elif not self._is_stopped and self.training.position.num_steps:
            # A handler may have ended the script within a step, or before its training was over.
            is_cut_short = script_sigterm.was_delivered and (self._saver or self._passed_over)
            strategy = self.training.strategy
            can_agree = strategy.is_synchronized or dist.is_initialized()
            if error is None and not is_cut_short and can_agree:
                strategy.synchronize()
                self._save_end()
            with contextlib.suppress(RuntimeError):  # A failed GPU cannot return the loss.
                self._report()
        elif self.hooks is not None and error is None and not self._is_stopped:
            self.hooks.check_used()

    def close(self) -> None:
        self._attendant.close()
        self.writer.close()
        if self._quiet is not None:
            self._quiet.close()
        self._guards.close()

    # -- saving and stopping ----------------------------------------------------------------------

    @property
    def _is_model_whole(self) -> bool:
        return bool(self.training.modules) and all(map(is_dense, self.training.model.parameters()))

    def _is_training_batch(self, source: LoaderPass) -> bool:
        """Return whether the script is about to get a batch on which it will probably train."""
        if source is self.training.source:
            return source.num_fetched != source.length
        is_known = source.key in self.training.position.num_batches
        previous = self.training.source
        return is_known and not source.num_fetched and previous is not None and previous.is_closed

    def _begin(self, batches: Batches) -> None:
        """Record the state before a pass that may be the first training pass."""
        source = batches.source
        if self._peers is None or self._cause or not torch.is_grad_enabled():
            return
        if self._catch_up is not None:
            if self._catch_up.begins_with(source):
                self._begin_catching_up(self._catch_up, self._peers, batches)
            return
        try:
            digest = self.training.weights_digest()
            beginning = Beginning(source.name, loop_indices(False), digest, time.time())
            beginning.scheduled_rates = scheduled_rates(self.training.optimizers())
            self._start_saving(ScriptState(self.training), beginning, training_s=0.0)
        except Exception as error:
            self._give_up(f"it cannot be read ({error})")

    def _start_saving(self, state: ScriptState, beginning: Beginning, training_s: float) -> None:
        assert self._peers is not None
        self.writer.began_s = beginning.unix_time_s
        now_s = time.monotonic()
        num_steps = self.training.position.num_steps
        schedule = Schedule(self._settings.every_s, now_s, num_steps)
        parts = self.training, self._peers, self._link, self.writer
        self._saver = Saver(*parts, state, beginning, schedule, now_s - training_s, num_steps)
        self._saver.machine = self._settings.joined_machine

    def _give_up(self, cause: str) -> None:
        self._cause = self._cause or cause
        self._saver = None

    def _between_steps(self, source: LoaderPass) -> None:
        training = self.training
        saver = self._saver
        reason = ""
        if self._is_stopped:
            raise SystemExit(0)  # The script has caught the first one.
        if self._limits.until:
            num_epochs = training.num_epochs(is_pass_over=source is not training.source) or 0
            done = {"steps": training.position.num_steps, "epochs": num_epochs}
            reason = self._limits.reached(done)
        if reason:
            training.strategy.synchronize()
        if saver is not None and (reason or saver.is_due(source)):
            if (agreed := self._meet(saver, source, reason)) == HANDLER:
                self._attendant.call_handler()
            elif agreed:
                self._stop(agreed, is_agreed=True)
            if saver.schedule.num_missed >= MAX_MISSED:
                self._give_up(UNEVEN)
        if reason and self._is_first:
            self._stop(reason)

    def _meet(self, saver: Saver, source: LoaderPass, reason: str) -> str:
        requested = self._requested_stop or HANDLER * self._attendant.is_handler_due
        self._attendant.is_saving = True
        try:
            return saver.meet(source, reason or requested)
        except RuntimeError, ValueError:
            return ""  # If a rank is lost, the script's own collectives report that.
        finally:
            self._attendant.is_saving = False

    def _handler_delay_s(self) -> float:
        if self._quiet is not None:  # A script that is catching up would save the wrong weights.
            return math.inf
        return 0.0 if self._cause else MEETING_S

    @property
    def _requested_stop(self) -> str:
        if self._settings.is_queued and self._link.is_termination_requested and self._is_first:
            return SUSPENDED
        is_ending = self._quiet is None and self._attendant.is_script_ending
        if is_ending or not self._link.is_stop_requested:
            return ""
        is_fatal = self._link.is_termination_requested and not script_sigterm.has_handler
        return TERMINATED if is_fatal else INTERRUPTED

    @property
    def _is_behind(self) -> bool:
        """Whether a script that runs from its own checkpoint has yet to pass Coterie's."""
        if (record := self._passed_over) is None:
            return False
        index = outermost_index()
        saved_index = record.outermost_index
        is_later = index is not None and saved_index is not None and index > saved_index
        return not is_later and self.training.position.num_steps < record.position["num_steps"]

    def _stop_if_requested(self) -> None:
        if reason := self._requested_stop:
            self._stop(reason)

    def _stop(self, reason: str, is_agreed: bool = False) -> NoReturn:
        self._is_stopped = True
        if self._quiet is None:
            self._report()
            saved_step = self._saver.saved_step if self._saver else 0
            if self.training.position.num_steps != saved_step and not self._is_behind:
                self._save_end()
        if self._is_first:
            self._link.report_stop(INTERRUPTED if reason == TERMINATED else reason)
        is_training = self._quiet is None
        if reason == SUSPENDED or (reason == TERMINATED and is_training):
            self._terminate()
        # In an `except` block that only one rank enters, collectives would meet the wrong ones.
        is_together = is_agreed or self._world_size == 1
        if reason == INTERRUPTED and is_training and is_together and not script_sigterm.has_handler:
            self.interruption.deliver("SIGINT")
        raise SystemExit(0)

    def _terminate(self) -> NoReturn:
        self.close()
        exit_without_unwinding(0)

    def _save_end(self) -> None:
        training = self.training
        num_steps = self.training.position.num_steps
        end = None
        if not self._is_first or not self._is_model_whole or self._cause == SHARDED:
            return
        try:
            if self._saver is not None and training.source is not None:
                # Training must not continue from weights that were loaded for a final evaluation.
                digest = None if training.has_loaded_weights else training.weights_digest()
                state = Capture(final_roots(training)).changes()
                end = {"nodes": state.nodes, "tensors": state.tensors}
                end |= {"num_steps": num_steps, "weights_digest": digest}
                end["num_fetched"] = training.source.num_fetched
            self.writer.write_end(training.model, num_steps, end)
        except Exception as error:
            self._link.warn(SAVE_WARNING.format(error=error))

    def _report(self) -> None:
        self._report_at_s = time.monotonic() + PROGRESS_INTERVAL_S
        if not self._is_first:
            return
        training = self.training
        position = self.training.position
        size = self._world_size
        progress = RankProgress(
            num_steps=position.num_steps,
            num_samples=None if position.num_samples is None else position.num_samples * size,
            num_epochs=training.num_epochs(bool(training.source and training.source.is_closed)),
            global_batch_size=position.step_samples * size or None,
            loss=training.loss,
            why_not_restorable=self._cause and NOT_SAVED.format(cause=self._cause),
            origin=self._restart.origin if self._restart else "",
            has_passed_over=self._passed_over is not None,
            has_handler=script_sigterm.has_handler,
        )
        self._link.report_progress(progress)

    # -- restoring --------------------------------------------------------------------------------

    def _is_skipping(self) -> bool:
        return self._catch_up is not None and self._catch_up.is_skipping

    def _create_catch_up(self, peers: Peers, quiet: QuietScript) -> CatchUp:
        part = self._receive_snapshot(peers)
        if "start" not in part:
            return CatchUp(part, self.training, self._link, quiet)
        began_s = self._settings.earlier_since_s
        return EpochCatchUp(EpochStart(**part["start"]), began_s, self.training, self._link, quiet)

    def _receive_snapshot(self, peers: Peers) -> Any:
        settings = self._settings
        machines = [] if settings.shares_data else peers.gather(settings.joined_machine)
        if (folder := settings.restore_folder) is None:
            return peers.scatter(lambda _: None)
        if (start := read_epoch_start(folder)) is not None:
            self._stored_weights = start["weights"]
            return peers.scatter(lambda _: {"start": start})
        snapshot = StoredSnapshot.read(folder)
        if (num := len(snapshot.records)) != peers.size:
            raise CheckpointError(
                f"The checkpoint has {num} ranks, but the run has {peers.size}. Resume with "
                f"--ranks {num}, or start a new run."
            )
        self.writer.keep(folder)
        self._stored_weights = snapshot.weights
        for rank, record in enumerate(saved := [*snapshot.records]):
            if machines and machines[rank] not in ("", record.get("machine")):
                known = [each for each in saved if each.get("machine") == machines[rank]]
                snapshot.records[rank] = without_samples(record, known, snapshot.tensors)
        return peers.scatter(lambda rank: part_for(rank, snapshot, settings.may_skip))

    def _begin_catching_up(self, catch_up: CatchUp, peers: Peers, batches: Batches) -> None:
        if self._is_first:
            check_weights(weights_of(self.training.model), self._stored_weights)
        starts = [Start(**each) for each in peers.share(vars(self._describe_start(catch_up)))]
        restore_from = self._settings.restore_from
        num_passes = None
        with _refusing():
            is_own = has_resumed_itself(starts, restore_from, catch_up.num_steps)
        if is_own and (num_passes := passes_to_leave_out(starts, restore_from)) is None:
            self._step_aside(catch_up)
            return
        with _refusing():
            check_scheduled_rates(self.training.optimizers(), catch_up.beginning.scheduled_rates)
        assert self._restart is not None
        assert self._quiet is not None
        files = self._restart.files
        self._restart = None
        files.close()
        self._quiet.flush()
        peers.share(None)  # The ranks of one machine share their files.
        restored = files.put_back(catch_up.beginning.unix_time_s)
        peers.share(None)
        files.kept.discard()
        if warning := files.new_folder_warning():
            self._link.warn(warning)
        rewind_logs(catch_up.log_ends, Path(f"{files.kept.folder}-logs"))
        catch_up.begin(restored, is_handed_over=is_own)
        if watcher := current_watcher():
            self._guards.enter_context(protect_from_programs(watcher.files, lambda: True))
        if num_passes is not None:
            self.training.position.leave_out(batches.source, num_passes)
            self.before_pass(batches.source, batches.data_loader)
            batches.reopen()

    def _describe_start(self, catch_up: CatchUp) -> Start:
        assert self._restart is not None
        files = self._restart.files
        written_s = max(files.newest_reads().values(), default=0.0)
        return catch_up.describe_start(files.newest_read(catch_up.beginning.unix_time_s), written_s)

    def _has_loaded_own(self, catch_up: CatchUp) -> bool:
        """Return whether a script has resumed by itself, although it missed its first batch."""
        start = self._describe_start(catch_up)
        is_own = self._settings.restore_from == "script" or bool(start.file)
        return is_own and start.has_other_weights

    def _step_while_restoring(self) -> None:
        if self._catch_up is not None and self._catch_up.state is not None:
            self._finish_catching_up()
        elif self._catch_up is not None and self._has_loaded_own(self._catch_up):
            self._step_aside(self._catch_up)
        else:
            raise Diverged("it trains on other batches than before")

    def _step_aside(self, catch_up: CatchUp) -> None:
        self._passed_over = catch_up.record
        self._end_restoring()
        self._give_up(OWN_CHECKPOINT)

    def _finish_catching_up(self) -> None:
        if (catch_up := self._catch_up) is not None and catch_up.is_complete and catch_up.state:
            catch_up.settle()
            self._end_restoring()
            if not self._cause:
                self._start_saving(catch_up.state, catch_up.beginning, catch_up.record.training_s)

    def _end_restoring(self) -> None:
        if self._quiet is not None:
            self._quiet.close()
        self._quiet = None
        self._catch_up = None
        self._stored_weights = {}
        gc.unfreeze()
        self._guards.close()

    def _end_while_starting(self, restart: Restart, error: BaseException | None) -> None:
        """Undo what the set-up of a script has done to earlier results, unless it has finished."""
        files = restart.files
        catch_up = self._catch_up
        if error is None and not self._is_stopped:
            if catch_up is not None and self._has_loaded_own(catch_up):
                self._step_aside(catch_up)
                self._link.warn(OWN_CHECKPOINT_WARNING)
                self._save_end()
            if self._quiet is None:
                files.begin_training(files.newest_reads())
                return
        files.close()
        if self._settings.is_restoring or isinstance(error, Refused):
            flush_open_files()
            files.put_back(self._settings.earlier_since_s)
        if isinstance(error, Refused):
            raise error.args[0] from None
        if isinstance(error, Exception) and self._settings.is_restoring and files.has_read_result:
            text = f"The script raised {error!r} after it had read {files.newest_read()}."
            raise OwnCheckpointFailed(text) from error

    def _end_while_restoring(self, error: BaseException | None) -> None:
        catch_up = self._catch_up
        is_skipping = self._is_skipping()
        self._end_restoring()
        is_from_skipping = is_skipping and not isinstance(error, KeyboardInterrupt)
        if self._is_stopped or not (isinstance(error, Diverged | None) or is_from_skipping):
            return
        if catch_up is None:
            raise CheckpointError(OTHER_SCRIPT_ERROR)
        if catch_up.is_complete:
            self._link.warn(FINISHED_WARNING)
        else:
            cause = str(error) if isinstance(error, Diverged) else f"it raised {error!r}"
            raise catch_up.failure(cause if error else "it ended earlier") from error


@contextlib.contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except CheckpointError as error:
        raise Refused(error) from None


def _diverge(cause: str) -> NoReturn:
    raise Diverged(cause)


def _spans_world(wrapper: Any) -> bool:
    return bool(wrapper.process_group.size() == dist.get_world_size())
