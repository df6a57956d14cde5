"""The state of one agent in a group: its learner, membership, strategy and pending round.

Shape suffixes: N trainable parameters.
"""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Protocol, TypeVar

import torch
from torch import Tensor

from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.messages import (
    DataWarning,
    Hello,
    Membership,
    Reconnected,
    RolloutOrder,
    RoundReport,
    StateChunk,
    reports_to_repeat,
)
from coterie.errors import Aborted, CoterieError, TrainingError
from coterie.leases import Lease
from coterie.planner.cost.member_trust import OPPOSED_COSINE, UpdateNorms
from coterie.rounds.agents.frozen_weights import with_own_frozen
from coterie.rounds.agents.group.rollout_lead import RolloutState
from coterie.rounds.agents.group.round_state import (
    NO_RESULT,
    Batches,
    PendingReport,
    PendingSync,
    RoundPath,
    RoundResult,
    RoundShares,
    RoundWork,
    choose_path,
    shares_of,
)
from coterie.rounds.agents.group.timed_state import StepQueue
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.best_sender import BestSender
from coterie.rounds.agents.runtime.file_sender import FileSender
from coterie.sync import fragments
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.tasks.base import MultiSourceTask
from coterie.tasks.sharing.receiver import is_remote
from coterie.training.checksums import digest_of
from coterie.training.learned_buffers import LearnedBuffers
from coterie.training.learner import ModelLearner
from coterie.training.optimizer_state import learning_rate_of
from coterie.training.outliers import SizeHistory
from coterie.training.remarks import Remarks
from coterie.training.round_vectors import RoundVectors
from coterie.training.serialization import Concatenation, as_vector, state_parts
from coterie.training.sketches import sketch_of
from coterie.training.snapshot import MODEL_FILE, Snapshot, main_script_state, state_file
from coterie.types import Layout, StepContext

MAX_KEPT_REPORTS = 64  # kept for a restarted coordinator
REPORT_INTERVAL_S = 0.25  # short rounds are reported together
ALONE_REPORT_INTERVAL_S = 2.0  # a single agent's reports change no shares

T = TypeVar("T")


class CarriedState(Protocol):
    """The state of a user's script, which is saved and copied with the agent's own."""

    @property
    def needs_catch_up(self) -> bool:
        """Whether `catch_up` has to be called before the script's next request."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any]) -> None: ...

    def catch_up(self, is_final: bool) -> None:
        """Bring the script to the loaded state. `is_final` means that the run has ended."""

    def repeat_step(self) -> None:
        """Prepare the script to compute its latest step again."""


@dataclass
class ServerParams:
    """What an agent knows about the global parameters on an asynchronous server."""

    address: str = ""  # of the server that the agent has its parameters from
    version: int = -1
    last_answer: int = 0  # the number of that server's last response
    push_verdicts: dict[str, Any] = field(default_factory=dict)  # which pushes count, by agent


class _ChosenPath(NamedTuple):
    """A path, with the objects for which it was chosen."""

    strategy: Strategy
    members: tuple[str, ...]
    layout: Layout
    path: RoundPath


@dataclass
class GroupMember:
    """The state that an agent keeps from one order of the coordinator to the next."""

    name: str
    learner: ModelLearner
    committed_round: int = 0
    membership: Membership = field(default_factory=lambda: Membership(version=0, members=()))
    strategy: Strategy | None = None
    memory: tuple[Any, ...] = ()
    global_params_N: Tensor | None = None  # None if gradients are exchanged
    pending: PendingSync | None = None
    queue: StepQueue | None = None  # while it takes the local steps of timed rounds
    last_result: RoundResult = NO_RESULT
    cohort: tuple[str, ...] = ()  # the agents that take part in the current round
    last_valid_round: int = 0  # the last round of an earlier membership that is still valid
    server_params: ServerParams = field(default_factory=ServerParams)
    num_skipped_rounds: int = 0  # in a row, without a finite contribution
    size_history: SizeHistory = field(default_factory=SizeHistory)
    connected_version: int = 0  # the membership in which GPUs were connected last
    committed_at_s: float | None = None
    file_sender: FileSender = field(default_factory=FileSender)
    aborted_at_s: float | None = None
    backlog: deque[Any] = field(default_factory=deque)  # orders for later
    pending_report: PendingReport = field(default_factory=PendingReport)
    hello: Hello | None = None  # as first sent to the coordinator
    sent_reports: deque[RoundReport] = field(default_factory=lambda: deque(maxlen=MAX_KEPT_REPORTS))
    trust: Mapping[str, float] = field(default_factory=dict)  # see Block
    streams_gradients: bool = True  # see Block
    digest_round: int = 0  # after this round, all agents report a digest of their parameters
    sends_sketch: bool = False  # whether they add a sketch to it
    realign_s: float = 0.0  # see RoundReport
    has_sent_first_loss: bool = False
    report_rounds: set[int] = field(default_factory=set)  # after each, all agents report
    get_granted_cores: Callable[[], float | None] = lambda: None
    get_waiting_orders: Callable[[], Sequence[Any]] = tuple  # that have arrived, but are not read
    times_input: bool = False  # whether its waits for input are real, unlike in a simulation
    has_loop_ended: bool = False  # whether the user's own loop has ended
    incoming: FileAssembler = field(default_factory=FileAssembler)  # another agent's state
    batch_in_progress: int = 0  # the size of the batch that is being computed
    raised_reason: str = ""  # the last exception of the user's code, if there was one
    failure: CoterieError | None = None  # that has ended the run loop
    should_rejoin: bool = False  # whether it was told to join again with a fresh state
    script_state: CarriedState | None = None
    get_file_state: Callable[[], dict[str, Any]] = dict  # of a script, for a checkpoint
    resumed_file_state: dict[str, Any] = field(default_factory=dict)
    has_run_on: bool = False  # whether the script went on after that checkpoint, at a limit
    is_computing: bool = False  # whether a round's update is being computed
    waited_s: float = 0.0  # for other agents, within the current computation
    rollout_order: RolloutOrder | None = None  # set while the group shares its rollouts
    rollouts: RolloutState = field(default_factory=RolloutState)

    def __post_init__(self) -> None:
        task = self.learner.task
        seed = self.learner.setup.seed
        self.sample_order = self.learner.sample_order
        self.owned_task = task if isinstance(task, MultiSourceTask) and task.has_owners else None
        self.receives_samples = is_remote(task)
        self.best_sender = BestSender(self.file_sender)
        self.remarks = Remarks(self.learner, self.name if self.times_input else "")
        self.buffers = LearnedBuffers(self.learner.model)
        self.learner.random_state.seed(seed, self.name)  # different from every other agent's
        self.vectors = RoundVectors()
        self.learner.make_room = self.vectors.make_room
        self.learner.on_new_parameters = self._extend_vectors
        self._path: _ChosenPath | None = None

    @property
    def layout(self) -> Layout:
        """The position of each parameter in the flat vector."""
        return self.learner.layout

    @property
    def active_strategy(self) -> Strategy:
        """The strategy, which is set from the first block on."""
        assert self.strategy is not None
        return self.strategy

    @property
    def path(self) -> RoundPath:
        """The path that rounds take. It is chosen again when the plan or the parameters change."""
        strategy = self.active_strategy
        members = self.membership.members
        layout = self.layout
        known = self._path
        if (
            known
            and known.strategy is strategy
            and known.members is members
            and known.layout is layout
        ):
            return known.path
        has_private = False
        if self.owned_task is not None:
            has_private = strategy.narrowed(layout) != layout or bool(self.head_buffers())
        is_alone = members == (self.name,)
        has_loop = self.learner.setup.user_loop is not None and not self._is_only_gpu
        path = choose_path(strategy, layout, is_alone, has_loop, has_private)
        self._path = _ChosenPath(strategy, members, layout, path)
        return path

    def head_buffers(self) -> list[tuple[str, Tensor]]:
        """Return the floating-point buffers of the heads of tasks that have owners."""
        assert self.owned_task is not None
        return [
            (name, buffer)
            for name, buffer in self.learner.model.named_buffers()
            if buffer.is_floating_point() and self.owned_task.source_of(name) is not None
        ]

    @property
    def vector_device(self) -> torch.device:
        """The device of the updates. It is the CPU unless the strategy keeps them on the GPU."""
        if self.active_strategy.keeps_gradients_on_device and not self._is_only_gpu:
            return self.learner.trained.device
        return torch.device("cpu")

    @property
    def _is_only_gpu(self) -> bool:
        """Whether no other agent can join, so that no flat vector need take memory on a GPU."""
        return self.learner.setup.is_alone and self.learner.trained.device.type != "cpu"

    @property
    def repeats_aborted_steps(self) -> bool:
        """Whether a new group computes an aborted step again, on the whole batch.

        Otherwise a lost agent's samples would form an extra step, which a script does not expect.
        """
        has_common_steps = self.strategy is not None and self.strategy.has_common_steps
        return has_common_steps and self.learner.setup.user_loop is not None

    @property
    def held_round(self) -> int:
        """The last uncommitted round that this agent has computed on, or 0."""
        if self.pending is None:
            return 0
        return max(self.pending.contribution.work.round, self.pending.next_round)

    def abort_if_discarded(self) -> None:
        """Raise Aborted if a waiting order discards the round that is being computed."""
        orders = (each for each in self.get_waiting_orders() if isinstance(each, Membership))
        is_discarded = any(each.at_once and each.discards_work for each in orders)
        if is_discarded and not self.membership.is_asynchronous:
            raise Aborted("the round was discarded")

    def adopt_strategy(self, text: str) -> None:
        """Switch to the strategy that `text` describes, unless it is in use already.

        Call this between rounds. A switch loads the global parameters into the model, and resets
        the strategy's memory, such as residuals and outer momentum. If only the quorum differs,
        the model and the memory stay as they are.
        """
        if self.strategy is not None and repr(self.strategy) == text:
            return
        strategy = parse(text)
        if self.strategy is not None and self.strategy.with_quorum(1) == strategy.with_quorum(1):
            self.strategy = strategy  # another quorum leaves its memory valid
            return
        if self.global_params_N is not None:
            self.learner.load_vector(self.global_params_N)
        self.strategy = strategy
        self.keep_buffers()
        self.memory = ()
        self.global_params_N = None
        self.learner.abandon_send_buffers()
        self.learner.release_gradients()
        vector_N = self.learner.vector()
        self.memory = self.strategy.init(self.layout, vector_N)
        if self.strategy.has_local_steps:
            self.global_params_N = vector_N

    @property
    def judges_updates(self) -> bool:
        """Whether an agent of this group may lose its weight for being an outlier."""
        return self.membership.judges_updates and len(self.membership.members) > 1

    def keep_buffers(self) -> None:
        """Take the model's buffers as those with which the next round's are compared."""
        if self.judges_updates:
            self.buffers.keep()

    def open_queue(self, queue_id: str, strategy: str) -> StepQueue:
        """Begin the local steps of timed rounds, starting from the global model."""
        self.close_queue()
        if self.strategy is None or not self.strategy.is_timed:
            self.adopt_strategy(strategy)
        self.queue = StepQueue(queue_id, self.learner)
        return self.queue

    def close_queue(self) -> None:
        """End the local steps of timed rounds, and undo those that no round has committed."""
        queue, self.queue = self.queue, None
        if queue is not None:
            self.vectors.release()
            queue.schedule.rewind()
            queue.buffers.load()
            self.learner.load_vector(self.global_params())
            self.learner.release_gradients()
            self.learner.inputs.expect(())
            if queue.taken or queue.running or queue.has_unfinished_step:
                queue.local.discard_steps()

    def rewound(self) -> AbstractContextManager[None]:
        """Hide the uncommitted steps temporarily, except in the trained parameters."""
        if self.queue:
            return self.queue.rewound()
        return nullcontext()

    def _extend_vectors(self, old_layout: Layout) -> None:
        """Extend the global parameters and the memory to parameters that were just unfrozen.

        These parameters have not been trained yet, so they are still equal on all agents.
        """
        if self.strategy is None:
            return
        if self.strategy.exchange.transport == "server" or self.pending is not None:
            raise TrainingError(
                "The trainable parameters changed during the "
                f"run{old_layout.difference(self.layout)}, which {self.strategy} does not "
                "support. Train all of them from the start, or use the strategy all-reduce."
            )
        vector_N = self.learner.vector()
        if self.global_params_N is not None:
            self.global_params_N = fragments.put(
                vector_N, self.global_params_N, self.layout, old_layout
            )
        fresh = self.strategy.init(self.layout, vector_N)
        self.memory = _extend_memory(self.memory, fresh, old_layout, self.layout)

    def shares(self, leases: Mapping[str, Lease]) -> RoundShares:
        """Return each agent's share of the round with these leases."""
        return shares_of(self.membership.members, leases, self.trust)

    def step_context(self, round_number: int, shares: RoundShares) -> StepContext:
        """Create the context that the strategy's transforms receive in a round."""
        member_index = shares.ranks.get(self.name, len(shares.leases))
        generator = torch.Generator()
        if self.active_strategy.has_secret_noise:
            generator.seed()
        else:
            seed = hash((self.learner.setup.seed, round_number, member_index))
            generator.manual_seed(seed & (2**63 - 1))
        return StepContext(
            round=round_number,
            generator=generator,
            num_steps=max(1, shares.num_steps.get(self.name, 1)),
            mean_steps=shares.mean_steps,
            num_members=max(1, shares.num_with_samples),
        )

    def global_params(self) -> Tensor:
        """Return the parameters that all agents agreed on last."""
        if self.global_params_N is None:
            return self.learner.vector()
        return self.global_params_N

    @contextmanager
    def global_params_loaded(self) -> Iterator[None]:
        """Load the global parameters into the model temporarily, if the local ones differ.

        They differ after an overlapped or partial synchronisation. Changes that a script makes to
        the parameters meanwhile are kept.
        """
        global_params_N = self.global_params_N
        trained = self.learner.trained
        if global_params_N is None or self.has_global_params():
            yield
            return
        local_params_N = trained.values()
        trained.load(global_params_N)
        loaded_N = trained.values()  # rounded to the precision of the model
        yield
        trained.load(local_params_N.add_(trained.values().sub_(loaded_N)))

    def has_global_params(self) -> bool:
        """Return whether the model holds exactly the parameters that all agents agreed on last."""
        if self.global_params_N is None:
            return True
        pairs = zip(self.learner.trained.value_parts(), self._global_parts(), strict=True)
        return all(torch.equal(own.to(other.device), other) for own, other in pairs)

    def constrained_params(self) -> Tensor | None:
        """Return the global parameters for evaluating and saving, with the model's constraints.

        Every local step satisfies the constraints, but a mean or an outer step may not. If
        gradients are exchanged, the learner holds the global parameters, and the result is None.
        """
        learner = self.learner
        keras_parts = self.learner.keras_parts
        if self.global_params_N is None or not keras_parts.has_constraints:
            return self.global_params_N
        local_params_N = learner.vector()
        learner.load_vector(self.global_params_N)
        keras_parts.apply_constraints()
        constrained_N = learner.vector()
        learner.load_vector(local_params_N)
        return constrained_N

    def shared_names(self) -> tuple[str, ...]:
        """Return the parameters that must be equal on all agents."""
        if self.strategy is not None and not self.strategy.exchange.has_consensus:
            return ()  # agents are meant to differ
        if self._is_only_gpu:
            return ()  # Nothing is compared with it, and hashing takes memory.
        if self.strategy is not None and self.owned_task is None:  # with owners, all hold all
            return self.strategy.narrowed(self.layout).names
        return self.layout.names

    def digest(self) -> int:
        """Hash the shared parameters."""
        dtype = self.learner.trained.dtype
        return self.vectors.run(lambda: digest_of(self._shared_values(), dtype))

    def sketch(self) -> str:
        """Summarise the shared parameters, so that rounding can be told from divergence."""
        return sketch_of(self._shared_values())

    def _shared_values(self) -> list[Tensor]:
        values: Sequence[Tensor]
        if self.global_params_N is None:
            values = self.learner.trained.parameters
        else:
            values = self._global_parts()
        parts = dict(zip(self.layout.names, values, strict=True))
        return [parts[name] for name in self.shared_names()]

    def _global_parts(self) -> list[Tensor]:
        if self.global_params_N is None:
            return self.learner.trained.value_parts()
        return [self.global_params_N[span] for span in self.learner.trained.spans]

    def full_digest(self) -> int:
        """Hash everything that a step on a given gradient depends on, including the optimizer."""
        own = ("draws", "pins")  # Machines may round the pinned tensors differently.
        private = {k: v for k, v in self.learner.private_state().items() if k not in own}
        return _hash_to_int(state_parts([Concatenation(self._global_parts()), private]))

    # -- timings and reports ----------------------------------------------------------------------

    def timed(
        self, work: RoundWork, run: Callable[[], T], batches: Batches
    ) -> effects.EffectGenerator[T]:
        """Run a computation on some batches, record its time, and return its value."""
        began_s = yield effects.Now(awaits_device=False)
        value: T = yield effects.Compute(run, tuple(map(len, batches)))  # awaits the device
        now_s = yield effects.Now(awaits_device=False)
        self.record_compute(work, batches, now_s - began_s, now_s)
        return value

    def record_compute(
        self, work: RoundWork, batches: Batches, compute_s: float, now_s: float
    ) -> None:
        """Record a computation on some batches that has just ended."""
        waited_s = self.waited_s
        self.waited_s = 0.0
        compute_s -= waited_s
        work.exchange_s += waited_s
        self.pending_report.in_steps_s += waited_s
        work.compute_s += compute_s
        self.pending_report.padding_s += compute_s * self.learner.padding_fraction(batches)
        num_samples = sum(map(len, batches))
        if num_samples:
            self.pending_report.add_compute_time(num_samples, len(batches), compute_s, now_s)

    def report_if_separate(
        self, round_number: int, cohort: tuple[str, ...]
    ) -> effects.EffectGenerator[None]:
        """Report earlier rounds now if they cannot share a report with this one."""
        if not self.pending_report.can_include(round_number, cohort):
            yield from self.send_report()

    def send_report(self) -> effects.EffectGenerator[None]:
        """Report the rounds that were committed since the last report."""
        message = self.pending_report.to_message(self.membership.version, self.get_granted_cores)
        now_s = yield effects.Now(awaits_device=False)
        self.pending_report = PendingReport(started_at_s=now_s)
        if message is not None:
            rate = learning_rate_of(self.learner.optimizer)
            input_s = self.learner.inputs.take_waited_s() if self.times_input else 0.0
            message = message.model_copy(update={"learning_rate": rate, "input_s": input_s})
            if message.num_samples and not self.has_sent_first_loss:
                self.has_sent_first_loss = True
                message = message.model_copy(update={"first_loss": self.learner.first_loss})
            self.sent_reports.append(message)
            if message.norms:
                cosine = UpdateNorms(*message.norms).cosine_with_others
                self.learner.gradient_check.is_opposed = cosine < OPPOSED_COSINE
            yield effects.SendMessage(message.as_sent_by(self.name))
        yield from self.send_remarks()

    def send_remarks(self) -> effects.EffectGenerator[None]:
        """Report new warnings about the data."""
        for text in self.remarks.new_remarks():
            is_note = text in self.remarks.check_lines
            yield effects.SendMessage(DataWarning(text=text, is_note=is_note))

    def send_best_weights(self) -> effects.EffectGenerator[None]:
        """Send the best weights that this agent has held back, if there are any."""
        if self.best_sender.release():
            yield effects.SendInBackground(self.best_sender.messages)

    def report_due_s(self, round_number: int) -> float:
        """Return the time after which this round is reported, with its update's deviation."""
        if round_number == self.digest_round:
            return -math.inf
        if len(self.membership.members) == 1:
            return self.pending_report.started_at_s + ALONE_REPORT_INTERVAL_S
        return self.pending_report.started_at_s + REPORT_INTERVAL_S

    def reconnect_message(self) -> Reconnected:
        """Describe this agent and its progress to a coordinator that does not know it."""
        assert self.hello is not None
        reports = list(self.sent_reports)
        unsent = self.pending_report.to_message(self.membership.version)
        if unsent is not None:
            reports.append(unsent)
        return Reconnected(
            hello=self.hello,
            ready=self.learner.ready(),
            group_version=self.membership.version,
            round=self.committed_round,
            reports=reports_to_repeat(self.name, tuple(reports)),
        )

    def cancel_round(self) -> None:
        """Give up the pending contribution, because its round will be computed again."""
        if self.pending is None:
            return
        if self.script_state and self.repeats_aborted_steps:
            self.script_state.repeat_step()
        user_loop = self.learner.setup.user_loop
        if user_loop is not None:
            user_loop.undo_turns()
        self.drop_pending()

    def drop_pending(self) -> None:
        """Give up the pending contribution, which no longer counts."""
        if self.pending is not None:
            self.pending.is_dropped = True
        self.pending = None

    # -- state ------------------------------------------------------------------------------------

    def resume(self, files: Mapping[str, bytes]) -> None:
        """Resume from a checkpoint with this agent's own state, or else with another agent's."""
        snapshot = Snapshot.from_files(files, self.name)
        if not snapshot.private.get("script", {}).get("is_main", True):
            snapshot.private.update(main_script_state(files))
        script = snapshot.private.get("script", {})
        self.resumed_file_state = script.get("written", {})
        self.has_run_on = bool(script.get("runs_on"))
        weights = with_own_frozen(self.learner, snapshot.weights, files[MODEL_FILE])
        with self.learner.resuming(snapshot.private) as changed_keys:
            if state_file(self.name) in files:
                self.restore_snapshot(replace(snapshot, weights=weights))
            else:
                self.copy_peer(replace(snapshot, weights=weights))
        # A script's state has the optimizer's settings too, and is loaded later in its loop.
        for settings in (*script.get("settings", ()), *script.get("step", {}).get("settings", ())):
            for key in changed_keys:
                settings.pop(key, None)

    def take_over(self, chunk: StateChunk) -> None:
        """Receive a chunk of a lone agent's state, and resume from it once it is complete."""
        self.incoming.add(chunk)
        if len(self.incoming.files) > 1:  # the weights, and the rest of its state
            self.resume(self.incoming.files)
            self.incoming = FileAssembler()

    def snapshot(self) -> Snapshot:
        """Return views of the state after the last committed round. Use them within `rewound`."""
        local_params_N = None
        if self.queue is None and not self.has_global_params():
            local_params_N = Concatenation(self.learner.trained.value_parts())
        script = {}
        if self.script_state:
            script["script"] = self.script_state.state_dict() | {"written": self.get_file_state()}
        return Snapshot(
            round=self.committed_round,
            strategy=repr(self.strategy) if self.strategy else "",
            memory=self.memory,
            agreed_N=Concatenation(self._global_parts()),
            weights=self.learner.weight_views(self.constrained_params()),
            private=self.learner.private_state() | script,
            here_N=local_params_N,
        )

    def restore_snapshot(self, snapshot: Snapshot) -> None:
        """Return to the state in which the snapshot was taken."""
        self.close_queue()
        if snapshot.round == self.committed_round:  # the script has taken every step itself
            self.cancel_round()
        elif self.script_state and "script" in snapshot.private:
            self.script_state.load_state_dict(snapshot.private["script"])
        self.learner.restore(snapshot.weights, snapshot.private)
        self.rollouts = RolloutState()
        agreed_N = as_vector(snapshot.agreed_N)
        if snapshot.here_N is None:
            self.learner.load_vector(agreed_N)
        else:
            self.learner.load_vector(as_vector(snapshot.here_N))
        self.committed_round = snapshot.round
        self.strategy = parse(snapshot.strategy) if snapshot.strategy else None
        self.memory = tuple(snapshot.memory)
        if self.strategy is not None and self.strategy.has_local_steps:
            self.global_params_N = agreed_N
        else:
            self.global_params_N = None
        self.drop_pending()

    def copy_peer(self, snapshot: Snapshot) -> None:
        """Adopt another agent's state, except for its random state and its residuals."""
        own_random_state = self.learner.random_state.state()
        self.restore_snapshot(replace(snapshot, here_N=None))
        self.learner.random_state.restore(own_random_state)
        if self.learner.collector is not None:
            self.learner.collector.restart()
        self.sent_reports.clear()  # others have since repeated these rounds
        if self.strategy is not None:
            like_N = self.learner.vector()
            self.memory = self.strategy.inherit_memory(self.memory, self.layout, like_N)


def _extend_memory(old: Any, fresh: Any, old_layout: Layout, layout: Layout) -> Any:
    """Return the fresh memory, filled with the old memory's values for each parameter."""
    if isinstance(old, tuple) and isinstance(fresh, tuple) and len(old) == len(fresh):
        pairs = zip(old, fresh, strict=True)
        return tuple(_extend_memory(*pair, old_layout, layout) for pair in pairs)
    are_vectors = isinstance(old, Tensor) and isinstance(fresh, Tensor)
    if are_vectors and (old.numel(), fresh.numel()) == (old_layout.size, layout.size):
        return fragments.put(fresh, old, layout, old_layout)
    return fresh


def _hash_to_int(parts: Iterable[memoryview]) -> int:
    sha256 = hashlib.sha256()
    for part in parts:
        sha256.update(part)
    return int.from_bytes(sha256.digest()[:7], "big")
