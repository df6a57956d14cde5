"""The progress of a run: samples, losses, users' scripts, evaluations and checkpoints."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.messages import (
    BatchDivision,
    Evaluate,
    MovePrepared,
    RoundReport,
    Scores,
    ScriptSteps,
)
from coterie.cluster.transport.control.step_losses import StepLosses
from coterie.leases import count_positions
from coterie.planner.placement.main_process import Lead
from coterie.rounds.coordinator.state.base_run import Outbox
from coterie.rounds.coordinator.state.collected_values import CollectedValues
from coterie.rounds.coordinator.state.loss_watch import LossWatch
from coterie.rounds.coordinator.state.queues import Queues
from coterie.rounds.coordinator.state.sample_ledger import SampleLedger
from coterie.rounds.coordinator.state.shown_output import ShownOutput
from coterie.rounds.coordinator.state.uploads import Uploads
from coterie.runs.checkpoints.best_weights import BEST_FILE
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.checkpoints.weights_file import WeightsFile
from coterie.runs.limits import RecentLoss

MAX_KEPT_BREAKS = 8  # only those between two rounds can overlap a recovery


@dataclass
class BlockCut:
    """A request to end the issued blocks early, with the agents' replies."""

    group_version: int
    last_issued_round: int
    begun_rounds: dict[str, int] = field(default_factory=dict)  # by agent


@dataclass
class MainRole:
    """Where a script's main process has moved for speed, and when it may move again."""

    agent: str = ""  # that was chosen for it
    home: str = ""  # the agent that it has left, and to which it returns
    reason: str = ""  # for the move to `agent`
    lead: Lead = field(default_factory=Lead)
    return_step: float = math.inf
    is_return_due: bool = False
    trial_end_step: float = math.inf
    retry_s: float = 0.0
    wait_s: float = 5.0  # until the next attempt, doubled before each use
    awaits_epoch: bool = False  # whether to try again as soon as an epoch begins
    replies: dict[str, MovePrepared] = field(default_factory=dict)
    refusals: set[str] = field(default_factory=set)  # that were logged


class TrainingProgress:
    """The sample ledger, the losses, and the state of users' training loops."""

    def __init__(self, strategy: str) -> None:
        self.ledger = SampleLedger(num_train=0)
        self.ledger_logged_s = 0.0
        self.queues = Queues()
        # A copy without the rounds that were issued after the newest request for a checkpoint.
        self.checkpoint_ledger = SampleLedger(num_train=0)
        self.issued_strategy = strategy  # the strategy of the newest block
        self.reported_rounds: dict[str, int] = {}  # the newest one, by member
        self.last_cohort: tuple[str, ...] = ()  # the members of the newest reported round
        self.recent_loss = RecentLoss()
        self.loss_watch = LossWatch()
        self.learning_rate: float | None = None  # from the newest report
        self.loss_sum, self.num_loss_samples = 0.0, 0  # in the current epoch
        self._timed_losses: dict[int, tuple[float, int]] = {}  # the same of timed rounds, by epoch
        self.epoch_loss: float | None = None  # the mean of the last complete epoch
        self.num_ended_epochs = 0  # epochs whose mean loss has been taken
        self.non_training_times: deque[tuple[float, float]] = deque(maxlen=MAX_KEPT_BREAKS)
        self.interrupted_round_s = 0.0  # the usual time of the round that a recovery interrupted
        self.recovery_pauses: list[dict[str, float]] = []  # for each failure, by surviving agent
        self.stopping_since_s = 0.0  # the last time at which rollouts did not have to end
        # Users' training loops.
        self.num_script_epochs = 0  # epochs that the scripts have started
        self.script_steps: ScriptSteps | None = None  # whose `first` precedes the run's steps
        self.passed_barrier = -1  # the step at which they last met under timed rounds
        self.batch_division: BatchDivision | None = None  # once a script has reported it
        self.division_advice = ""  # that the log has shown last
        self.changed_variables: dict[str, set[str]] = {}  # of a script, by agent
        self.restored_division: BatchDivision | None = None  # for which the scripts have restarted
        self.local_obstacle = ""  # what the scripts have done that rules out local steps
        self.last_script_step = 0  # if the scripts have restarted after they had ended there
        self.num_local_rounds = 0  # that this coordinator has issued
        self.has_script_raised = False
        self.script_shares: dict[str, int] = {}  # of the newest block
        self.announced_shares: dict[str, int] = {}  # where they differ from the plan's
        self.busy_until_s = 0.0  # the expected end of the issued rounds, if agents keep samples
        self.epoch_orders: dict[int, tuple[str, int]] = {}  # the first agent and its checksum
        self.edits_gradients = False  # whether a loop changes computed gradients
        self.block_cut: BlockCut | None = None  # once a script's run has been interrupted
        self.awaited_scripts: set[str] = set()  # members whose loops may start another epoch
        # Remote agents whose scripts have ended before the others.
        self.ended_guests: set[str] = set()
        self.finished_guests: set[str] = set()  # those of them that were told to leave
        self.late_members: set[str] = set()  # that joined the group during training
        self.main_agent = ""  # which runs the script's main process
        self.main_role = MainRole()
        self.main_moved_round = -1  # the last round before the newest change of that agent
        self.script_notes: list[str] = []  # warnings that the summary repeats
        self.step_losses = StepLosses()
        self.output = ShownOutput()
        self.shared_values: dict[str, str] = {}  # values that the scripts have agreed on
        self.collected_values = CollectedValues()
        self.script_end_reason = ""  # once a loop has ended

    def commit_reports(self, reports: Iterable[RoundReport]) -> None:
        """Commit the issued rounds that agents have reported."""
        for report in reports:
            _commit_report(self.ledger, report)
            _commit_report(self.checkpoint_ledger, report)
            try:
                self._commit_timed(report)
            except ValueError as error:
                raise BadMessage(f"a report is invalid, because {error}") from error

    def _commit_timed(self, report: RoundReport) -> None:
        issued = self.ledger.issued
        reported = range(report.first_round, report.last_round + 1)
        numbers = sorted(n for n in issued if n in reported and issued[n].timed)
        if not numbers:
            return
        if report.trained is None or len(report.trained) != len(reported):
            raise ValueError("it lacks the samples of a timed round")
        epochs = {issued[n].data_epoch: report.trained[n - report.first_round] for n in numbers}
        for epoch, trained in epochs.items():
            self.queues.check(epoch, trained.spans)
        self.ledger.commit_timed(numbers[0], [trained.spans for trained in epochs.values()])
        for epoch, trained in epochs.items():
            self.queues.commit(epoch, trained.spans)
            loss_sum, num_samples = self._timed_losses.get(epoch, (0.0, 0))
            num_samples += sum(map(count_positions, trained.spans.values()))
            self._timed_losses[epoch] = loss_sum + trained.loss_sum, num_samples

    def skip_member(self, number: int, member: str) -> None:
        """Mark the samples that an agent has skipped as untrained, to be assigned again."""
        self.ledger.skip_member(number, member)
        self.checkpoint_ledger.skip_member(number, member)

    def add_loss(self, loss: float, num_samples: int, last_round: int) -> None:
        """Add the mean loss of some samples, which were trained up to a round."""
        self.loss_sum += loss * num_samples
        self.num_loss_samples += num_samples
        self.recent_loss.add(loss, num_samples, last_round)

    def begin_recovery(self, usual_round_s: float) -> None:
        """Start to collect the pauses of a recovery, which may have interrupted a round."""
        self.recovery_pauses.append({})
        self.checkpoint_ledger = SampleLedger(num_train=0)  # Its rounds may be issued again.
        self.interrupted_round_s = 0.0 if self.ledger.is_idle else usual_round_s

    def add_recovery_pause(self, name: str, since_s: float, now_s: float, work_s: float) -> float:
        """Record and return how long an agent paused between two rounds.

        Evaluations, baselines and the next round itself do not count as a pause. `work_s` is the
        agent's own time for that round, without its wait in an aborted synchronisation. The result
        is an estimate. It is 0 if that round was faster than usual by more than the delay.
        """
        round_s = max(work_s, self.interrupted_round_s)
        others = ((max(begin, since_s), end) for begin, end in self.non_training_times)
        other_s = sum(end - begin for begin, end in others if end > begin)
        pause_s = max(0.0, now_s - since_s - other_s - round_s)
        if self.recovery_pauses:
            self.recovery_pauses[-1][name] = pause_s
        return pause_s

    def take_epoch_loss(self, data_epoch: int) -> float | None:
        """Return the mean loss of a complete epoch, and start the next epoch's mean."""
        if data_epoch >= self.num_ended_epochs or data_epoch in self._timed_losses:
            loss_sum, num_samples = self._timed_losses.pop(data_epoch, (0.0, 0))
            loss_sum += self.loss_sum
            num_samples += self.num_loss_samples
            self.epoch_loss = loss_sum / num_samples if num_samples else None
            self.loss_sum = 0.0
            self.num_loss_samples = 0
            self.num_ended_epochs = max(self.num_ended_epochs, data_epoch + 1)
        return self.epoch_loss


def _commit_report(ledger: SampleLedger, report: RoundReport) -> None:
    reported = range(report.first_round, report.last_round + 1)
    for number in sorted(n for n in ledger.issued if n in reported):
        if ledger.issued[number].timed is None:
            ledger.commit(number, report.cohort)


class RunResults:
    """The evaluations, checkpoints and best weights of a run."""

    def __init__(self) -> None:
        self.scores: Scores | None = None
        self.evaluator = ""  # the agent that computed them
        self.awaited_evaluation: Evaluate | None = None
        self.num_scored_samples: int | None = None  # those trained when they were requested
        self.undivided_scores: Scores | None = None  # the last ones that describe their batches
        self.baseline: dict[str, dict[str, list[float]]] = {}
        self.last_scored_s = 0.0
        self.last_scored_epoch = 0
        self.partial_checkpoint: PartialCheckpoint | None = None
        self.last_saved_s = 0.0
        self.last_saved_round = 0
        self.last_save_pause_s = 0.0
        # The state from which an idle agent can take over.
        self.standby_copy: CheckpointData | None = None
        self.last_copied_s = self.copy_took_s = 0.0
        self.keeps_final_state = False  # for the scripts of idle agents
        self.final_state: CheckpointData | None = None
        self.has_shrunk_since_save = False  # whether the group lost or left out members
        self.best_value: float | None = None  # the metric of the stored best weights
        self.awaited_best: AwaitedBest | None = None
        self.has_lost_best = False  # whether the last evaluation's best weights may not arrive
        self.uploads = Uploads()
        self.incoming_weights: dict[str, FileAssembler] = {}  # small files, by member
        self.frozen_file: WeightsFile | None = None  # completes files without frozen weights
        self.frozen_sender: str | None = None  # the idle agent that was asked for them

    @property
    def held_frozen(self) -> str:
        """The digest of the frozen weights that agents need not send, or ""."""
        return self.frozen_file.frozen.digest if self.frozen_file else ""

    def drop_files_of(self, name: str) -> None:
        """Drop a partial checkpoint and best weights that wait for a lost agent."""
        self.uploads.remove_agent(name)
        self.incoming_weights.pop(name, None)
        if self.frozen_sender == name:
            self.frozen_sender = None
        if self.awaited_best is not None and self.awaited_best.member == name:
            self.awaited_best = None
            self.has_lost_best = True
        if self.partial_checkpoint and name in self.partial_checkpoint.meta["members"]:
            self.partial_checkpoint = None

    def complete_checkpoint(self, outbox: Outbox, now_s: float) -> None:
        """Have an arrived checkpoint written. That of a lone agent is also kept on standby."""
        partial, self.partial_checkpoint = self.partial_checkpoint, None
        assert partial is not None
        data = partial.to_data()
        self.uploads.forget_states()
        self.final_state = data if self.keeps_final_state else None
        if len(partial.meta["members"]) == 1:
            self.standby_copy, self.copy_took_s = data, now_s - partial.began_s
            self.last_copied_s = partial.began_s
        if not partial.is_standby:
            outbox.checkpoints.append(data)
            self.last_saved_round = partial.after_round

    @property
    def is_saved(self) -> bool:
        """Whether no agent is still sending a checkpoint or the best weights."""
        return self.partial_checkpoint is None and not self.missing_members

    @property
    def missing_members(self) -> list[str]:
        """The agents whose checkpoint files or best weights have not arrived."""
        if (partial := self.partial_checkpoint) is not None:
            return partial.missing_members or [partial.model_sender]
        names = {each.agent for each in self.uploads.open if each.offer.file == BEST_FILE}
        return sorted(names | {self.awaited_best.member} if self.awaited_best else names)


@dataclass(frozen=True)
class AwaitedBest:
    """New best weights that an agent has evaluated and is still sending."""

    member: str
    round: int
    value: float  # the value of the metric that selects the best weights


@dataclass
class PartialCheckpoint:
    """A checkpoint whose files are still arriving."""

    num_files: int
    meta: Mapping[str, Any]  # stored beside the files
    files: dict[str, FileData] = field(default_factory=dict)  # the complete ones
    chunks: FileAssembler = field(default_factory=FileAssembler)  # of small files
    pause_s: float = 0.0
    is_standby: bool = False  # a copy for idle agents, which is not written to disk
    began_s: float = 0.0
    group_version: int = 0
    model_sender: str = ""

    @property
    def missing_members(self) -> list[str]:
        """The agents whose states have not arrived."""
        arrived = {file.removesuffix(".safetensors") for file in self.files}
        return [name for name in self.meta["members"] if f"state/{name}" not in arrived]

    @property
    def after_round(self) -> int:
        """The last round that the checkpoint includes. Messages call it the ticket."""
        after_round: int = self.meta["round"]
        return after_round

    @property
    def is_complete(self) -> bool:
        """Whether all files have arrived."""
        return len(self.files) == self.num_files

    def to_data(self) -> CheckpointData:
        """Return the complete checkpoint for writing."""
        files = dict(sorted(self.files.items()))
        return CheckpointData(self.meta["num_steps"], files, self.meta, self.pause_s)
