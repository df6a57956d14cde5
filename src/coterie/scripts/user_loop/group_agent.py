"""The agent of a script that trains in a group, with its worker in a second thread."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coterie.cluster.transport.control.data_fingerprint import DataFingerprint
from coterie.cluster.transport.control.messages import (
    BatchDivision,
    Block,
    DataWarning,
    EpochOrder,
    Hello,
    MovePrepared,
    PrepareMove,
    RunFailed,
    Scores,
    ScriptOutput,
    ScriptSteps,
    SharedValue,
    StepLoss,
    TrackersWanted,
    WireMessage,
)
from coterie.cluster.transport.control.rank_messages import Relaunch
from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.cluster.transport.control.step_losses import StepPart, Totals
from coterie.config.best_metric import BestMetric, best_metric_of
from coterie.config.job import Job
from coterie.config.trackers import tracker_names
from coterie.errors import CoterieError, JobError, TrainingError, quoted
from coterie.machine.compute.torch_device import fork_random_state, is_machine_error
from coterie.machine.limits.cpu_quota import make_cores_reader
from coterie.planner import exact
from coterie.rounds.agents.group.worker import Worker
from coterie.rounds.agents.profiling.quick_start import StepProfiler
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.best_sender import BestSender
from coterie.rounds.agents.runtime.executor import run_effects
from coterie.rounds.agents.runtime.file_sender import FileSender
from coterie.rounds.agents.runtime.raised_error import AgentFailed
from coterie.runs.checkpoints.best_weights import BestScore
from coterie.runs.contents import Contents
from coterie.scripts.files.write_watcher import current_watcher, unwatched
from coterie.scripts.interruption import Interruption
from coterie.scripts.user_loop.api import ScriptAgent, T
from coterie.scripts.user_loop.batches.batch_order import BatchOrder
from coterie.scripts.user_loop.batches.data_fingerprint import take_fingerprint
from coterie.scripts.user_loop.batches.drawn_batches import DrawnSamples
from coterie.scripts.user_loop.batches.prefetch import fetch_batch
from coterie.scripts.user_loop.batches.shared_loader import SharedLoader
from coterie.scripts.user_loop.calls.divided_evaluation import divide_evaluations
from coterie.scripts.user_loop.common_weights import CommonWeights
from coterie.scripts.user_loop.dry_run import setup_from_script
from coterie.scripts.user_loop.first_weights import FirstWeights
from coterie.scripts.user_loop.loop import NO_STEP_ERROR, ScriptLoop
from coterie.scripts.user_loop.losses.loss_check import TURNS, CheckSettings, LossCheck
from coterie.scripts.user_loop.losses.summed_loss import LoaderSizes, Reduction, SummedLosses
from coterie.scripts.user_loop.move_obstacles import LoopStatus, hand_over
from coterie.scripts.user_loop.output.program_changes import protect_from_programs
from coterie.scripts.user_loop.output.replayed_files import ReplayedFiles
from coterie.scripts.user_loop.output.restarted_files import RestartedFiles, own_names
from coterie.scripts.user_loop.output.script_files import ScriptFiles, ScriptStatus, guard_files
from coterie.scripts.user_loop.output.script_output import OutputForwarder
from coterie.scripts.user_loop.output.skipped_writes import SkippedWrites
from coterie.scripts.user_loop.output.training_files import TrainingFiles
from coterie.scripts.user_loop.proxies import SteppedByScript, step_loader
from coterie.scripts.user_loop.script_learner import ScriptLearner
from coterie.scripts.user_loop.state.loop_state import LoopState
from coterie.scripts.user_loop.state.replayed_variables import ReplayedVariables, belongs_to_episode
from coterie.scripts.user_loop.state.script_seeds import ScriptSeeds
from coterie.scripts.user_loop.state.script_state import ScriptState
from coterie.scripts.user_loop.steps.multi_optimizer import OtherOptimizers
from coterie.scripts.user_loop.steps.schedules import (
    SchedulerProxy,
    SharedScheduler,
    SharedSchedules,
)
from coterie.scripts.user_loop.steps.script_calls import (
    follow_script,
    take_over_clipping,
    watch_zero_grad,
    wrap_backward,
)
from coterie.scripts.user_loop.steps.step_collectives import Peers, StepCollectives
from coterie.scripts.user_loop.steps.whole_batch import (
    BatchPart,
    as_gathered,
    gather,
    share_batch_norm,
)
from coterie.scripts.user_loop.thread_handoff import LoopRequest, StepRequest
from coterie.scripts.user_loop.weight_watch import note_compiled_call
from coterie.scripts.user_loop.wrappers import PreparedObjects, wrap_optimizers
from coterie.sync.parser import parse
from coterie.tasks.datasets.contents.summary import summarize_datasets
from coterie.tasks.datasets.passes import Streamed
from coterie.tasks.datasets.samples import MapStyle
from coterie.training.optimizer_state import needs_closure
from coterie.training.parameter_vector import named_parameters
from coterie.training.user_loop import CountRound

MAX_MESSAGE_PARTS = 100
ENDED_BEHIND_ERROR = (
    "The script ended while it passed over epochs that the run has already finished. {remedy}, and "
    "do not lower the number of epochs when you resume."
)
MAX_EPOCH_BATCHES = 10**8  # No script finishes such an epoch.
CLOSURE_ERROR = (
    "{name} evaluates its loss several times in a step, which agents cannot share. Run the script "
    "with --agents 1, and without --exact."
)
LOCAL_GATHER_ERROR = (
    "me.gather needs all agents to compute each step together, which this run's strategy does not "
    "guarantee. Start the run with --exact, or with --strategy all-reduce."
)
AVERAGED_BUFFERS_WARNING = (
    "Training changes buffers of the model. Each agent updates them with its own samples, and they "
    "are then averaged, so they differ from those of one machine despite --exact. If that matters, "
    "run with --agents 1."
)
LOCAL_NORM_WARNING = (
    "With this strategy, SyncBatchNorm normalises each agent's part of the batch separately. Use "
    "--exact to normalise the whole batch."
)


@dataclass(frozen=True)
class ScriptContext:
    """The job and the connection that a script needs to take part in a run."""

    hello: Hello
    job: Job
    files: Mapping[str, bytes]  # of a checkpoint to resume from
    execute: Callable[[Any], Any]
    send: Callable[[WireMessage], None]
    get_lost_reason: Callable[[], str]  # why the coordinator was lost; empty if it was not
    file_sender: FileSender = field(default_factory=FileSender)
    relaunch: Callable[[Relaunch], None] = lambda message: None  # returns only if that is refused
    note_progress: Callable[[], None] = lambda: None
    retry: Callable[[], None] | None = None  # starts the script again after a failed set-up
    terminate: Callable[[], object] = sys.exit  # ends the script as SIGTERM would
    # See `AgentFolder.watch_script`.
    watch_files: Callable[[Callable[[], bool]], Callable[[], list[str]]] = lambda is_main: list
    sample_key: SampleKey = field(default_factory=SampleKey.generate)
    may_begin_round: Callable[[Block, int], bool] | None = None  # see `RoundGate`
    start_files: Sequence[bytes] = ()  # the weights of the run that --from names


class GroupAgent(ScriptAgent):
    """The agent of a script that `coterie run` started."""

    # An adapter clears these if its framework does the work itself.
    shares_schedulers = True  # whether schedulers that were not prepared are found and stepped
    restores_loop = True  # whether a returning script is led to the step that the group has reached
    has_main_code = True  # whether the user's code may do work in the main process only

    follows_limit = False  # whether a framework leaves the loop over epochs to the script

    max_steps = 0  # after which the script ends, if an adapter knows that
    script_steps: ScriptSteps | None = None
    barriers: ScriptBarriers | None = None  # if its adapter can follow timed rounds
    local_obstacle = ""  # why `auto` must not use local steps, if an adapter knows that
    common_weights: CommonWeights  # once training has begun
    begins_job = False  # whether this agent runs the first set-up of a queued script
    trains_by_itself = False  # whether a queued script has begun a training that is not shared

    def __init__(self, context: ScriptContext) -> None:
        super().__init__()
        self._context = context
        self.name = context.hello.name
        self.note_progress = context.note_progress
        self.interruption = Interruption(context.terminate)
        self.first_weights = FirstWeights(context.start_files)
        self._loop: ScriptLoop | None = None
        self._worker: Worker | None = None
        self._num_threads = torch.get_num_threads()
        self._state = ScriptState(self._registered, context.send)
        self._schedules = SharedSchedules()
        self._optimizers: dict[int, Optimizer] = {}  # as the script holds them
        self._scores = GroupScores(context.job.best, context.execute, context.file_sender)
        self._seeds = ScriptSeeds(context.job.seed, self.name)
        self.framework_data: dict[str, object] = {}  # what an adapter's loader only stands for
        self._fingerprint: DataFingerprint | None = None
        self._contents: Contents | None = {} if context.job.may_span_machines else None
        self._count_round: CountRound | None = None
        self._warnings: set[str] = set()
        self._is_returning = False  # whether the run had written files before this set-up
        self._skipped_writes = SkippedWrites(self.name)
        self._asked_round = -1
        self._files = ScriptFiles(self._file_status)
        self._restarted_files: RestartedFiles | None = None
        self.training_files: TrainingFiles | None = None
        self._restore_files: Callable[[], list[str]] = list
        self._collectives: StepCollectives | None = None
        self._num_loops = 0  # over `epochs`
        self._num_epochs = 0  # after which the latest of these loops ends
        self._has_read_role_early = False  # in its set-up
        self._first_name = "agent-0"  # prints for all before there is a membership
        self.loop_variables: Callable[[], dict[str, Any]] = dict  # that a framework keeps
        self.describe_loop: Callable[[], LoopStatus] = self._describe_own_loop
        self.is_read_planned: Callable[[], bool] = lambda: False  # as a Trainer's evaluations are
        self.leave_loop: Callable[[], None] = lambda: None  # completes the steps of timed rounds
        # An adapter sets this if its refusals leave valid weights. It saves what the checkpoints
        # lack, and returns advice for the user.
        self.on_failure: Callable[[], str] | None = None
        # The script's threads and exit handlers see what its last line saw.
        self._final_status: ScriptStatus | None = None
        self._has_ended_first = False  # whether the script ended before the run

    @property
    def loop(self) -> ScriptLoop:
        """The training loop, which exists once the script has called `prepare`."""
        assert self._loop is not None
        return self._loop

    def sum_over_agents(self, tensor: Tensor) -> Tensor:
        """Sum a tensor over the agents that compute the current step together."""
        return self._collectives.sum(tensor) if self._collectives else tensor

    def gather(self, tensor: Tensor) -> Tensor:
        if not (self._has_only_common_steps or (self._loop and self._loop.calls)):
            raise JobError(LOCAL_GATHER_ERROR)
        is_training = self._loop and (self._loop.model.training or torch.is_grad_enabled())
        part = self._batch_part() if is_training else None
        if part is None:
            return as_gathered(tensor.clone()) if tensor.requires_grad else tensor
        return gather(tensor, part)

    @property
    def is_alone(self) -> bool:
        """Whether the run can have no other agents."""
        agents = self._context.job.agents
        return agents.num_requested == 1 and not agents.remote

    @cached_property
    def _has_only_common_steps(self) -> bool:
        job = self._context.job
        is_named = job.strategy != "auto" and parse(job.strategy).has_common_steps
        return self.is_alone or job.exact or is_named

    def _batch_part(self) -> BatchPart | None:
        """Return this agent's part of the current batch, or None if no other agent has a part."""
        loop = self.loop
        collectives = self._collectives
        if (
            collectives is None
            or not loop.is_in_step
            or loop.calls  # The loop has the whole batch.
            or (loop.loss_check and loop.loss_check.is_testing)
        ):
            return None
        members = collectives.member.membership.members
        strategy = collectives.member.strategy
        if len(members) > 1 and strategy is not None and not strategy.has_common_steps:
            self.warn(LOCAL_NORM_WARNING)
        if not collectives.has_peers:
            return None
        if loop.order is not None:
            loop.order.has_coupled_samples = True
        rank = members.index(self.name)
        num_copies = _num_copies(loop)
        return BatchPart(collectives.sum, rank, len(members), num_copies, lambda: loop.batch_weight)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Seed the script, and watch its optimizers and the files that it saves."""
        self._restore_files = self._context.watch_files(self._leads_group)
        programs = ExitStack()
        if watcher := current_watcher():
            with unwatched():
                self._is_returning = any(map(watcher.files.own, watcher.files.records.all()))
            programs = protect_from_programs(watcher.files, self._is_repeating)
        others = OtherOptimizers(lambda: None if self.is_alone else self._loop)
        with self._seeds.common(), others.watched(), guard_files(self._files), programs:
            if self._context.job.is_queued_script and (watcher := current_watcher()):
                files = ReplayedFiles(watcher, self._leads_group, self.is_resumed)
                self._state.files = files
                self._first_name, folders, _ = self.agree_on(SharedValue.SET_UP, list[Any]())
                self.begins_job = self._may_print() and not self.is_resumed
                files.first_folders = {} if self.begins_job else folders
                files.place = lambda: self._state.variables().place()
            elif watcher:
                self._restarted_files = RestartedFiles(watcher, self._leads_group)
            if watcher:
                self.training_files = TrainingFiles(watcher, self._is_repeating)
                self.training_files.begin_set_up()
            try:
                with self.first_weights.watching():
                    yield
            finally:
                self._final_status, self._has_ended_first = self.status, not self.has_run_ended
                self.end_set_up()
                self._state.close()

    def end_replay(self) -> None:
        """Note that a resumed script no longer repeats what it did before its checkpoint."""
        self._state.end_replay()

    @property
    def state(self) -> ScriptState:
        """The script's own state, which adapters tell about the steps of their framework."""
        return self._state

    def end_set_up(self) -> None:
        """Stop protecting the run's earlier files from the script's set-up."""
        if self.training_files is not None:
            self.training_files.end_set_up()
        restore, self._restore_files = self._restore_files, list
        for text in restore():
            self.warn(text)

    def _leads_group(self) -> bool:
        return self._worker is not None and self.name in self._worker.membership.members[:1]

    def warn(self, text: str, is_for_summary: bool = False) -> None:
        """Show a warning on the run's screen, once."""
        if text not in self._warnings:
            self._warnings.add(text)
            self._context.send(DataWarning(text=text, is_for_summary=is_for_summary))

    @property
    def is_first(self) -> bool:
        self._has_read_role_early |= self._worker is None
        self._state.has_read_role = True
        worker = self._worker
        if worker and worker.membership.members and self.status is ScriptStatus.CURRENT:
            first = worker.membership.members[0]
            self._skipped_writes.note_role(first, worker.committed_round, worker.learner.num_steps)
            if self.follows_limit:  # Accelerate asks in most steps, as when it prints or logs.
                has_asked = self._asked_round == worker.committed_round
                self.has_main_code = has_asked or not self.loop.model.training
        return self._may_print()

    def note_own_question(self) -> None:
        """Note that the script's own code asks for its role, and so may be about to save."""
        if self._worker is not None:
            self._asked_round = self._worker.committed_round

    def _may_print(self) -> bool:
        if self.status is not ScriptStatus.CURRENT:
            return False  # other agents have reported this epoch
        members = self._worker.membership.members if self._worker is not None else ()
        return self.name == (members or (self._first_name,))[0]

    @property
    def should_stop(self) -> bool:
        self.interruption.is_expected = True
        self._state.late_turns.close()
        return self.has_run_ended

    @property
    def has_run_ended(self) -> bool:
        """Like `should_stop`, but without the promise that the script stops by itself."""
        return self._loop is not None and self._loop.is_over and not self._has_ended_first

    @property
    def status(self) -> ScriptStatus:
        """Describes whether the script's weights match the epoch that it has reached."""
        if self._final_status is not None:
            return self._final_status
        if self._loop is None or self._worker is None:
            return ScriptStatus.CURRENT
        if self._loop.is_stopped:
            return ScriptStatus.STOPPED
        if self._loop.is_over and self.name not in self._worker.membership.members:
            return ScriptStatus.IDLE
        is_behind = self._loop.is_behind or self._state.is_behind
        return ScriptStatus.BEHIND if is_behind else ScriptStatus.CURRENT

    def _file_status(self) -> ScriptStatus:
        """Return the status that decides whether the script may write files.

        An agent that has missed steps has the current weights, but may lack unregistered state.
        The first agent always writes, because a script may save on that agent only.
        """
        if (status := self.status) is not ScriptStatus.CURRENT:
            return status
        if self._state.has_later_weights:
            return ScriptStatus.BEHIND
        has_gaps = self._state.has_missed_steps or (self._loop is not None and self._loop.is_idle)
        return ScriptStatus.IDLE if has_gaps and not self._may_print() else status

    def _is_repeating(self) -> bool:
        """Return whether the script does again what the run has done before."""
        if self._worker is None:
            return self._is_returning
        return self._file_status() is ScriptStatus.BEHIND

    def _may_save(self) -> bool:
        return self.is_first and not self._state.has_later_weights

    def report_loss(self, loss: Tensor | float) -> None:
        if self._loop is not None:
            self._loop.loss = loss.item() if isinstance(loss, Tensor) else loss

    def weigh(self, weight: float) -> None:
        if self._loop is not None:
            self._loop.weigh(weight)

    def say(self, text: str, end: str = "\n") -> None:
        if self._final_status is not None:  # An exit handler can no longer reach the coordinator.
            print(text, end=end, flush=True)
            return
        with closing(OutputForwarder(self.send_output, "")) as forwarder:
            forwarder.write(f"{text}\n".encode(errors="replace"))

    def send_output(self, message: ScriptOutput) -> None:
        """Send output with its place in the run, unless the script repeats finished steps."""
        if self.status is not ScriptStatus.BEHIND:
            worker = self._worker
            number = worker.committed_round if worker and worker.membership.members else -1
            placed = message.model_copy(update={"round": number})
            self._state.mute.show(partial(self._context.send, placed))

    def agree(self, value: T) -> T:
        if self._loop is None or not self._loop.has_begun:
            raise JobError(
                "The script calls me.agree before the first epoch. Call it during or after an "
                "epoch."
            )
        epoch = self._loop.num_epochs
        self._state.num_agreed[epoch] += 1
        return self.agree_on(f"{epoch}.{self._state.num_agreed[epoch] - 1}", value)

    def agree_on(self, key: str, value: T) -> T:
        """Return the value that the first agent passes for this key."""
        try:  # numbers of torch and numpy become plain ones
            text = json.dumps(value.item() if hasattr(value, "item") else value)
        except (TypeError, ValueError, RuntimeError) as error:
            raise JobError(
                f"me.agree cannot share a {type(value).__name__} ({error}). Pass numbers, "
                "strings, lists or dicts."
            ) from error
        execute = self._context.execute
        text = self._state.agree(key, text, lambda own: execute(effects.ShareValue(key, own)))
        agreed: T = json.loads(text)
        return agreed

    @property
    def member(self) -> Worker | None:
        """This agent's worker, once training has begun."""
        return self._worker

    @property
    def is_resumed(self) -> bool:
        """Whether this agent starts from a checkpoint of the run."""
        return bool(self._context.files)

    def collect(self, key: str, value: T) -> list[T]:
        """Return the values that the agents pass for this key. A failure may lose some."""
        worker = self._worker
        if worker is None or self.loop.is_over or len(worker.membership.members) < 2:
            return [value]
        num_epochs = self.loop.num_epochs
        if not self.restores_loop:  # the framework's epochs need not be those of the run
            num_epochs = getattr(self.loop.request, "data_epoch", 0) + 1
        when = worker.membership.version, num_epochs
        request = effects.ShareValue(f"collect {key}", json.dumps(value), when)
        return list(json.loads(self._context.execute(request)))

    def record_parts(self, parts: Sequence[StepPart]) -> None:
        """Leave the figures of this agent's parts of some steps with the coordinator."""
        for start in range(0, len(parts), MAX_MESSAGE_PARTS):
            self._context.send(StepLoss(parts=tuple(parts[start : start + MAX_MESSAGE_PARTS])))

    def recorded_totals(self, number: int, ranges: list[tuple[int, int]]) -> list[Totals | None]:
        """Return the figures of each range of steps, or None where a part is not yet recorded."""
        request = effects.ShareValue(f"{StepLoss.TOTALS_KEY} {number}", json.dumps(ranges))
        return list(json.loads(self._context.execute(request)))

    def epochs(self, num: int) -> Iterator[int]:
        if self._loop is None:
            raise JobError("Call me.prepare before me.epochs.")
        self._loop.end_peek()
        num_finished = self._loop.start_worker(self.start_worker)
        starts = self._state.loop_starts
        first = starts.setdefault(self._num_loops, min(self._loop.num_epochs, num_finished))
        self._num_loops += 1
        self._num_epochs = min(first + num, starts.get(self._num_loops, first + num))
        self._loop.num_epochs = min(num_finished, self._num_epochs)
        for number in range(self._loop.num_epochs - first, self._num_epochs - first):
            if self.has_run_ended:
                return
            yield number

    def rollouts(
        self, model: nn.Module, optimizer: Optimizer, num: int, num_steps: int
    ) -> Iterator[tuple[int, int]]:
        super().rollouts(model, optimizer, num, num_steps)  # refuses what it refuses alone
        self.first_weights.require(model, "me.rollouts")
        self.things = PreparedObjects(model, SteppedByScript(optimizer), step_loader(num_steps))
        self._loop = loop = ScriptLoop(model, self.things.optimizer, num_steps)
        self.restores_loop = False  # the script steps its own optimizer, so no step is discarded
        follow_script(loop.seen_loss.note)
        self._seeds.separate()
        return self._iterate_rollouts(loop, num)

    def _iterate_rollouts(self, loop: ScriptLoop, num: int) -> Iterator[tuple[int, int]]:
        loop.start_worker(self.start_worker)
        for number in self.epochs(num):
            loop.enter_epoch(self.start_worker)
            while (steps := loop.next_batch()) is not None:
                self.end_replay()
                yield number, len(steps)
                loop.step()
            loop.is_in_epoch = False
        self.end_replay()

    def _report_scores(self, model: nn.Module, metrics: dict[str, float]) -> None:
        counts = (0, 0, 0)
        if self._loop is not None and self._worker is not None:
            worker = self._worker
            counts = worker.committed_round, worker.learner.num_steps, self._loop.num_epochs
        self._scores.report(model, metrics, counts)

    def _track(self, trackers: str | Sequence[str]) -> None:
        self._context.send(TrackersWanted(trackers=tracker_names(trackers)))

    def _set_max_norm(self, max_norm: float) -> None:
        assert self._loop is not None
        self._loop.max_norm = max_norm

    def end(self) -> None:
        """After the script has returned, wait until the run no longer needs this agent."""
        if self._loop is None or not self._loop.has_begun:
            raise JobError(
                "The script ended without training. It must call coterie.join() and "
                "me.prepare(...), and iterate over the prepared loader. If it only infers, pass "
                "--script-mode real-ranks, and add --ranks 1 unless it divides its work by rank."
            )
        if watcher := current_watcher():
            watcher.report_saves()
        self._loop.interruption = None
        if not self.interruption.was_delivered:
            self._end_training(self._loop)
        self._scores.wait()
        self._loop.drain_requests(self._context.send)

    def _end_training(self, loop: ScriptLoop) -> None:
        """Check and complete the training of a script that has ended by itself."""
        remedy = "Iterate over me.epochs(n), which skips them"
        if self._count_round is not None:  # A framework's loop must pass through every step.
            remedy = "Run again with --resume, let the loop begin where it first did"
        if isinstance(loop.request, StepRequest) and loop.is_behind:
            raise TrainingError(ENDED_BEHIND_ERROR.format(remedy=remedy))
        if self.is_resumed and loop.is_behind:
            self.warn(ENDED_BEHIND_ERROR.format(remedy=remedy))
        if loop.num_step_calls == loop.num_ignored_steps:
            loop.raise_if_step_was_missed()
            if self._has_left_model_untrained():
                raise TrainingError(NO_STEP_ERROR)
        self.leave_loop()
        self.common_weights.check_end()

    def _has_left_model_untrained(self) -> bool:
        """Return whether the script read batches but ended before any optimizer step was taken."""
        assert self._worker is not None
        return self.has_had_batch() and not (self.has_run_ended or self._worker.learner.num_steps)

    def has_begun(self) -> bool:
        return self._loop is not None and self._loop.has_begun

    def has_had_batch(self) -> bool:
        return self._loop is not None and self._loop.has_had_batch

    def end_by(self, error: Exception, advice: str = "") -> bool:
        """Report the script's exception and wait to be released. Return False if no run is active.

        If the exception occurs during a step, other agents take over the samples, and raise it too
        if the script is at fault. An exception between steps may reach them much later.
        """
        if self._loop is None or not self._loop.has_begun or self._loop.is_over:
            return False
        is_refusal = isinstance(error, JobError)
        is_alone = not is_refusal and (is_machine_error(error) or self._loop.is_in_step)
        self._loop.end_by(error, is_certain_elsewhere=not is_alone, advice=advice)
        return True

    def _wrap(self, prepared: PreparedObjects, accumulate: int) -> dict[int, Any]:
        prepared.validated()
        self.first_weights.require(prepared.model, "me.prepare")
        if prepared.loader.num_workers and isinstance(prepared.loader.dataset, Streamed):
            self.print("num_workers is ignored, because each agent reads the stream itself.")
        order = self._batch_order(prepared, accumulate)
        batch_size = order.batch_size if order else prepared.loader.batch_size or 1
        self._loop = loop = ScriptLoop(
            prepared.uncompiled_model, prepared.optimizer, batch_size, accumulate, order, self.warn
        )
        loop.report_inexact = self.report_inexact
        loop.on_cut_step = self.check_buffers
        take_over_clipping(loop.take_over_clip)
        sizes = LoaderSizes(batch_size, accumulate, len(prepared.samples))
        self._check_closure(prepared.optimizer)
        wants_shares = prepared.stable_shares or needs_closure(prepared.optimizer)
        has_loop = order is not None and not wants_shares
        settings = self.check_settings(prepared.reduction, has_loop)
        loop.summed_losses = SummedLosses(settings.reduction, sizes)
        if order is not None:
            fetch = partial(fetch_batch, prepared.loader, samples=prepared.samples)
            loop.loss_check = LossCheck(prepared.model, sizes, fetch, settings, is_framework=False)
        follow_script(loop.seen_loss.note)
        wrap_backward(loop.backward)
        watch_zero_grad(loop.note_zero_grad)
        self._seeds.separate()
        if prepared.checks_data and not isinstance(prepared.samples, DrawnSamples):
            self._summarize_data(prepared.samples)
        self._optimizers = wrap_optimizers(prepared, loop, self.sum_over_agents)
        if order and loop.loss_check and loop.calls:
            order.keeps_rows = False  # Every agent has all rows.
            if loop.turns:
                loop.loss_check.refuse(TURNS)
        loader = SharedLoader(
            prepared.loader, loop, self.start_worker, self.device, prepared.samples
        )
        replacements: dict[int, Any] = {id(prepared.loader): loader, **self._optimizers}
        self._steps_per_epoch = len(loader)
        for scheduler in prepared.schedulers:
            replacements[id(scheduler)] = SchedulerProxy(self._share_scheduler(scheduler))
        return replacements

    def _check_closure(self, optimizer: Optimizer) -> None:
        job = self._context.job
        is_shared = not (self.is_alone or job.is_queued_script)
        if is_shared and job.strategy == "auto" and needs_closure(optimizer):
            raise JobError(CLOSURE_ERROR.format(name=type(optimizer).__name__))

    def use_loop(
        self, loop: ScriptLoop, prepared: PreparedObjects, count_round: CountRound
    ) -> None:
        """Train with an adapter's loop, which divides the batches and counts the steps itself."""
        self.first_weights.require(prepared.model, "the first training step")
        self.things = prepared
        self._loop = loop
        self._count_round = count_round
        self.shares_schedulers = self.restores_loop = False
        take_over_clipping(loop.take_over_clip)
        self._seeds.separate()
        self._summarize_data(prepared.samples)

    def _summarize_data(self, samples: MapStyle) -> None:
        if self._contents is not None:
            self._contents = summarize_datasets({"dataset": samples}, self.framework_data)
        self.framework_data = {}  # The script may free it.
        self._fingerprint = take_fingerprint(samples)

    def update_barriers(self, **observed: object) -> None:
        """Tell the coordinator what the script's loop has shown since it began."""
        assert self.barriers is not None
        before, self.barriers = self.barriers, self.barriers.model_copy(update=observed)
        if self._worker is not None and (self.barriers != before or self.barriers.is_waiting):
            cast(ScriptLearner, self._worker.learner).barriers = self.barriers
            self._context.send(self.barriers)

    @property
    def is_timed(self) -> bool:
        """Whether this agent trains in timed rounds."""
        strategy = self._worker.strategy if self._worker else None
        return strategy is not None and strategy.is_timed

    def check_settings(
        self, reduction: Reduction = "auto", has_loop: bool = False
    ) -> CheckSettings:
        """Return the settings for the check of a script's losses. The job overrules the script.

        With `has_loop`, the script's own code receives the batches. They are then whole, unless the
        user has declared the reduction or named a strategy in which agents take their own steps.
        """
        job = self._context.job
        told = set[tuple[int, str, int]]()

        def tell(division: BatchDivision) -> None:
            assert self._worker is not None  # A new group may have a new coordinator.
            key = self._worker.membership.version, division.cuts, division.num_parts
            if key not in told or division.restart_reason:
                told.add(key)
                self._context.send(division)

        reduction = reduction if job.loss_reduction == "auto" else job.loss_reduction
        if self.is_alone and reduction == "auto":
            reduction = "other"  # there is nothing to find out
        warn = (lambda text: None) if self.is_alone else self.warn
        named = None if job.strategy == "auto" else parse(job.strategy)
        is_exact = job.exact or (not self.is_alone and (not named or named.has_common_steps))
        settings = CheckSettings(
            reduction, is_exact, job.deterministic, tell, warn, must_match=job.exact
        )
        has_loop &= not self.is_alone
        if has_loop and reduction in ("auto", "other") and (not named or named.is_in_lockstep):
            settings = replace(settings, has_own_steps=not is_exact)
            return replace(settings, is_exact=True, get_peers=self._peers, seed=job.seed)
        return settings

    def _peers(self) -> Peers | None:
        return self._collectives.peers() if self._collectives else None

    def report_inexact(self, problem: str) -> None:
        """Refuse a result that differs from that of one machine, unless the user has chosen it."""
        job = self._context.job
        if job.strategy == "auto" or exact.is_exact(parse(job.strategy)):
            raise JobError(problem)
        self.warn(problem)

    def check_buffers(self, keeps_whole: bool = False) -> None:
        """Warn if an exact run averages buffers. Call this in a step that agents divide.

        With whole micro-batches, even equal buffers lack the updates of the other agents' batches.
        """
        if self._worker is not None and self._context.job.exact:
            buffers = self._worker.buffers
            if buffers.have_differed or (keeps_whole and buffers.learned):
                self.warn(AVERAGED_BUFFERS_WARNING)

    def _batch_order(self, prepared: PreparedObjects, accumulate: int) -> BatchOrder | None:
        """Return the loader's own order, or None if this run shuffles all samples."""
        job = self._context.job
        if job.script is not None and job.script.order == "shuffled":
            return None

        def report(data_epoch: int, digest: int) -> None:
            self._context.send(EpochOrder(data_epoch=data_epoch, digest=digest))

        order = BatchOrder(prepared.loader, prepared.samples, accumulate, job.seed, report)
        order.keeps_rows = prepared.needs_stable_shares
        return order

    def _share_scheduler(self, scheduler: LRScheduler) -> SharedScheduler:
        assert self._loop is not None
        number = len(self._schedules.parts)
        shared = SharedScheduler(
            scheduler,
            self._loop,
            lambda key, value: self.agree_on(f"schedule {number}.{key}", value),
            lambda: self._state.is_replaying,
            self.warn,
        )
        self._schedules.parts.append(shared)
        return shared

    def start_worker(self) -> LoopRequest:
        """Start the worker at the first epoch, and return its first request."""
        self.end_set_up()
        if self.training_files is not None:
            self.training_files.begin_training()
        if files := self._state.files:
            files.end_set_up()
            own: list[Any] = [files.folders if self.begins_job else {}, files.links]
            files.links = self.agree_on(f"{SharedValue.SET_UP} end", own)[2]
        loop = self._loop
        context = self._context
        assert loop is not None
        assert self.things is not None
        loop.interruption = self.interruption
        is_drawn = self.things.checks_data and isinstance(self.things.samples, DrawnSamples)
        if is_drawn and self._contents is not None:  # Only now are its function's arguments known.
            self._contents = summarize_datasets({"dataset": self.things.samples})
        self.first_weights.begin_training(loop.model, self.is_resumed or self._is_returning)
        num_prepared = len(self.things.schedulers)
        if self.shares_schedulers:
            self.things = self.things.with_own_schedulers(self._optimizers.values())
        for scheduler in self.things.schedulers[num_prepared:]:
            self._share_scheduler(scheduler).take_over()
        with fork_random_state():
            setup = setup_from_script(context.job.name, self.things, loop, context.job.seed)
            if self._count_round is not None:  # the framework has chosen the device
                device = next(loop.model.parameters()).device.type
                setup = replace(setup, count_round=self._count_round, device=device)
            setup = replace(setup, data_fingerprint=self._fingerprint, is_alone=self.is_alone)
            setup = replace(setup, data_contents=self._contents)
            learner = ScriptLearner(setup)
        learner.barriers = self.barriers
        if self.things.schedulers:
            learner.scheduler = cast(LRScheduler, self._schedules)
            learner.note_settings()
        self._worker = worker = Worker(
            self.name,
            learner,
            hello=context.hello,
            file_sender=context.file_sender,
            get_granted_cores=make_cores_reader(context.hello.device),
        )
        worker.profile_steps = StepProfiler(context.job, context.hello)
        self._collectives = StepCollectives(worker, context.execute)
        if loop.calls and not context.job.deterministic:  # Rounding would depend on timing.
            divide_evaluations(loop, self._collectives.evaluation_peers)
        if share_batch_norm(loop.model, self._batch_part) and loop.order is not None:
            loop.order.has_coupled_samples = True
        self._carry_state(worker)
        self._guard_weights(worker)
        worker.prepare_move = self._prepare_move
        worker.may_begin_round = context.may_begin_round
        learner.warm_up([0])
        stated = {"max_steps": self.max_steps, "division": loop.first_division}
        ready = learner.ready().model_copy(update={"script_steps": self.script_steps})
        context.send(ready.model_copy(update=stated))
        request = loop.handoff.start_worker(lambda: self._run_worker(worker))
        self._rewind_files(worker)
        return request

    def _rewind_files(self, worker: Worker) -> None:
        """Set the files back to where training continues, and have checkpoints note their state."""
        if (files := self._restarted_files) is None:
            return

        def is_restart() -> bool:
            request = effects.ShareValue(SharedValue.IS_RESTART, "false")
            return bool(json.loads(self._context.execute(request)))

        training = self.training_files
        assert training is not None
        if not worker.committed_round:
            try:
                files.rewind_to_start(training, worker.digest, is_restart)
            except JobError as error:  # The other agents have the same weights, so none may go on.
                self._context.send(RunFailed(reason=str(error)))
                raise
        elif self.is_resumed and not self._state.has_missed_steps:
            # A script's own loop repeats silently what followed a limit. A framework's logs again.
            is_silent = worker.has_run_on and (self.restores_loop or self.follows_limit)
            saved = {} if is_silent else worker.resumed_file_state
            files.rewind(saved, is_restart)
            training.rotated.put_back(worker.committed_round, saved.get("names", ()))
        worker.on_checkpoint = lambda number, oldest: training.rotated.note_checkpoint(
            number, oldest, own_names(training.files)
        )
        worker.get_file_state = files.state_dict

    def _guard_weights(self, worker: Worker) -> None:
        """Allow local steps only as long as the script trains with them and does nothing else."""
        is_auto = self._context.job.strategy == "auto"
        self.common_weights = CommonWeights(self.loop, worker, self._context.send, is_auto)
        self.common_weights.is_planned = self.is_read_planned
        if self.things and self.things.model is not self.things.uncompiled_model:
            self.things.model.register_forward_pre_hook(note_compiled_call)
        if self.loop.turns is not None:
            self.local_obstacle = "the script has several optimizers"
        elif self.loop.order is not None and self.loop.order.num_batches > MAX_EPOCH_BATCHES:
            self.local_obstacle = "the script can only evaluate and end within its endless epoch"
        cast(ScriptLearner, worker.learner).local_obstacle = self.local_obstacle

    def _carry_state(self, worker: Worker) -> None:
        """Make the script's state a part of the worker's, and resume both from any checkpoint."""
        loop = self.loop
        if watcher := current_watcher():
            loop.handoff.before_answer.append(watcher.report_saves)
        state = ScriptState(self._registered, self._context.send)
        if self.restores_loop:
            has_schedulers = bool(self._schedules.parts)
            state = LoopState(self._registered, self._context.send, loop, has_schedulers)
            loop.handoff.while_waiting = state.waiting
            loop.before_first_batch = state.begin_step
        elif self._count_round is None:
            state.is_own = belongs_to_episode
        state.files = self._state.files
        state.training_files = self.training_files
        state.recomputes_outputs = self._state.recomputes_outputs
        worker.script_state = self._state = state
        state.is_main = self._leads_group
        if self.interruption.is_expected:  # The script has read `should_stop`.
            state.late_turns.close()
        state.has_peers = not self.is_alone
        if self.restores_loop or self.follows_limit:
            loop.handoff.on_limit = state.follow_limit
            loop.on_late_epoch = state.begin_late_epoch
            loop.on_step_in_late_epoch = state.late_turns.note_step

        def weights() -> dict[str, Tensor]:
            return dict(
                [*named_parameters(loop.model, loop.optimizer), *loop.model.named_buffers()]
            )

        key = self._context.sample_key
        sources = self.loop_variables, self._registered.objects
        state.replayed = ReplayedVariables(weights, state.variables(), key, *sources)
        if self._context.files:
            worker.resume(self._context.files)
            if worker.committed_round and not state.has_missed_steps:
                state.known_keys = set()
            state.has_missed_steps = False  # every agent starts from this checkpoint

    def _describe_own_loop(self) -> LoopStatus:
        if not (isinstance(self._state, LoopState) and self._worker):
            return LoopStatus(0, "", {})
        epoch_steps = math.ceil(self._steps_per_epoch / self.loop.accumulate)
        num_left = self._num_epochs * epoch_steps - self._worker.learner.num_steps
        obstacle = ""
        if self._has_read_role_early:
            obstacle = "the script's set-up depends on `me.is_first`"
        return LoopStatus(num_left, obstacle, self._registered.state_dict())

    def _prepare_move(self, order: PrepareMove) -> MovePrepared:
        """Do this agent's part in a move of the main process, while the script waits."""
        status = self.describe_loop()
        num_left, obstacle = status.num_steps_left, status.obstacle
        if order.task == "check":
            if num_left <= 0 and not order.goes_home:
                obstacle = "Coterie cannot tell when the script's training ends"
            if obstacle:
                return MovePrepared(obstacle=obstacle)
        elif not self._state.is_exact:
            return MovePrepared(obstacle="the other agent lacks values that need --share-data")
        else:
            status = status._replace(state={**self._state.changed_values(), **status.state})
        watcher = current_watcher()
        self._skipped_writes.forget()
        try:
            with unwatched():
                reply = hand_over(watcher, order, status) if watcher else MovePrepared()
        except (CoterieError, OSError) as error:
            return MovePrepared(obstacle=f"its files could not be exchanged: {quoted(error)}")
        return reply.model_copy(update={"num_steps_left": max(0, num_left)})

    def _run_worker(self, worker: Worker) -> None:
        torch.set_num_threads(self._num_threads)  # which each thread has to set

        def execute(effect: effects.Effect) -> Any:
            members = worker.membership.members
            missed = self._skipped_writes.missed_work(members, worker.committed_round)
            if missed and self.has_main_code:
                self._context.send(missed)
            self._files.reconnect_logs()
            return self._context.execute(effect)

        run_effects(worker.run_loop(), execute)
        if reason := self._context.get_lost_reason():
            raise TrainingError(reason)
        if worker.raised_reason:
            raise AgentFailed(worker.raised_reason)


def _num_copies(loop: ScriptLoop) -> int:
    """Return how often the current batch holds each sample. BatchNorm needs a lone one twice."""
    if loop.is_discarding:
        return 0
    batch = loop.open_step.current if loop.open_step else None
    is_doubled = batch and batch.copies == len(batch.indices) == 2 and len(set(batch.indices)) == 1
    return 2 if is_doubled else 1


class GroupScores:
    """Sends an agent's metrics and its best weights to the coordinator."""

    def __init__(
        self,
        best: BestMetric | None,
        execute: Callable[[effects.Effect], object],
        files: FileSender,
    ) -> None:
        self._best = best
        self._execute = execute
        self._best_value: float | None = None  # of this agent's own weights
        self._sender = BestSender(files)

    def report(
        self, model: nn.Module, metrics: Mapping[str, float], counts: tuple[int, int, int]
    ) -> None:
        """Send the metrics, and the weights if they are this agent's best so far.

        `counts` holds the number of rounds, steps and epochs.
        """
        round_number, num_steps, num_epochs = counts
        best = best_metric_of(self._best, [*metrics])
        score = BestScore.of(metrics, best, num_steps, num_epochs)
        is_best = score.beats(self._best_value)
        scores = Scores(
            round=round_number, metrics=dict(metrics), seconds=0.0, has_best_weights=is_best
        )
        self._execute(effects.SendMessage(scores))
        if is_best:
            self._best_value = score.value
            self._sender.hold(round_number, model.state_dict(), score)
            if self._sender.release():
                self._execute(effects.SendInBackground(self._sender.messages))

    def wait(self) -> None:
        """Wait until the best weights are sent."""
        self._sender.wait()
