"""An agent that trains separate tasks in turn, and exchanges knowledge updates between them.

The agent never blocks. It reads updates when the store has some, and keeps training while the store
or the coordinator is unreachable.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar

from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.messages import (
    AssignLearners,
    DataWarning,
    Goodbye,
    Hello,
    LearnerFailed,
    LearnerReleased,
    StateChunk,
    Stop,
    TaskCapabilities,
    TransferOutcome,
    UpdateStoreLost,
    WhoAreYou,
)
from coterie.config.best_metric import best_metric_of
from coterie.config.job import Job
from coterie.config.knowledge import KnowledgeSettings
from coterie.config.task_specs import SeparateSpec, SeparateTask
from coterie.errors import Aborted, CoterieError, KnowledgeUpdateError, UserCodeError, quoted
from coterie.knowledge.acceptance import AcceptAll, AcceptanceTest
from coterie.knowledge.affinity_graph import TOO_LATE
from coterie.knowledge.exchange import (
    STORE_ERRORS,
    KnowledgeEvent,
    KnowledgeExchange,
    UpdateAccepted,
    UpdateStoreFailed,
)
from coterie.knowledge.fusion import OuterStepFusion, ParameterFusion
from coterie.knowledge.transfer_method import TransferMethod
from coterie.knowledge.update_store import UpdateStore
from coterie.machine.compute.torch_device import device_time_s
from coterie.rounds.agents.profiling.speed import MIN_SIMULATOR_STEP_S
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.file_sender import FileSender
from coterie.runs.limits import MIN_OVERTIME_S, NOT_EVALUATED, ROLLOUT_GRACE_S, Limits
from coterie.separate.agents.acting.student import ActingStudent
from coterie.separate.agents.affinity_probe import (
    MIN_STEPS_ALONE,
    PROBE_METHOD,
    AffinityProbe,
    can_teach,
)
from coterie.separate.agents.classifier import Classifier, inspect_classifier
from coterie.separate.agents.learner_slot import LearnerSlot, Messages, make_student
from coterie.separate.agents.model_probe import SCOUT_HELD_OUT, ModelProbe
from coterie.separate.agents.prototype_student import MODE_KEY, PrototypeStudent, fits_saved_state
from coterie.separate.agents.scout_probe import SCOUT_STEPS, ScoutProbe
from coterie.separate.agents.task_learner import SHARES_KEY, TaskStudent
from coterie.separate.agents.transfer_settings import (
    MeteredUpdateStore,
    make_exchange_rules,
    make_transfer_methods,
)
from coterie.separate.agents.update_store import ALL_UPDATES, UpdateRouting
from coterie.tasks.datasets.passes import Streamed
from coterie.tasks.kept_environments import close_environments
from coterie.tasks.supervised import Supervised
from coterie.tracebacks import traceback_of
from coterie.training.job_setup import setup_for_task
from coterie.training.learner import LearnerSetup, ModelLearner

REPORT_INTERVAL_S = 0.5  # between progress reports of a learner
STATE_INTERVAL_S = 2.0  # between sending its state, where the job says nothing
SCORE_INTERVAL_S = 1.0  # between evaluations, at least
MAX_SCORING_FRACTION = 0.03  # of the time, for evaluations
MAX_SAVING_FRACTION = 0.02  # of the time, for sending states
MAX_SHARING_FRACTION = 0.1  # of the time, for knowledge updates with `every: auto`
MAX_AVERAGING_FRACTION = 1 / 3  # the same for whole models, which gain from frequent updates
FINE_TUNING_STEPS = 25  # at the end, in which an averaged model adapts to its own task
NUM_TIMED_STEPS = 2  # to measure the speed of a task, after a first step that loads modules

T = TypeVar("T")


class SeparateAgent:
    """Trains the learners that the coordinator assigns to this agent.

    `configure_store` is called with the address of the update store, and the updates to exchange.
    """

    def __init__(
        self,
        job: Job,
        hello: Hello,
        update_store: UpdateStore,
        configure_store: Callable[[str, UpdateRouting], None],
        setups: Mapping[str, LearnerSetup] | None = None,
        device: str = "cpu",
        clock: Callable[[], float] = device_time_s,
    ) -> None:
        assert isinstance(job.task, SeparateSpec)
        self.job = job
        self.spec = job.task
        self.hello = hello
        self.update_store = update_store
        self._configure_store = configure_store
        self._device = device
        self._clock = clock
        self._setups = dict(setups or {})
        self._transfer_methods: list[TransferMethod] | None = None
        self._abilities: TaskCapabilities | None = None
        self.slots: dict[str, LearnerSlot] = {}
        self._duties = AssignLearners(students={})
        self._assembly = FileAssembler()
        self.file_sender = FileSender()

    def run_loop(self) -> effects.EffectGenerator[str]:
        """Train until the coordinator says to stop, and return its reason."""
        self._abilities = yield effects.Compute(self._measure_tasks, ())
        assert self._abilities is not None
        yield effects.SendMessage(self._abilities)
        while True:
            slot = self._next_slot()
            message = yield (effects.ReceiveMessage() if slot is None else effects.PollMessage())
            if isinstance(message, Stop):
                yield from self._finish(message)
                return message.reason
            if message is not None:
                yield from self._handle_message(message)
            elif slot is not None:
                yield from self._isolate_errors(slot.student.name, self._train_step(slot))

    def _isolate_errors(
        self, name: str, steps: effects.EffectGenerator[None]
    ) -> effects.EffectGenerator[None]:
        """Run a learner's effects, so that an error ends only that learner."""
        try:
            yield from steps
        except CoterieError as error:
            self.slots.pop(name, None)
            yield effects.SendMessage(
                LearnerFailed(pupil=name, reason=str(error), traceback=traceback_of(error))
            )

    def _next_slot(self) -> LearnerSlot | None:
        """Return the unfinished learner that has used the least time for its priority."""
        active = [slot for slot in self.slots.values() if not slot.is_done]
        return min(active, key=attrgetter("weighted_time_s"), default=None)

    def _is_done(self, slot: LearnerSlot) -> bool:
        return bool(Limits(self.job.until).reached(slot.done))

    # -- orders ----------------------------------------------------------------------------------

    def _handle_message(self, message: Any) -> effects.EffectGenerator[None]:
        match message:
            case StateChunk():
                self._assembly.add(message)
            case AssignLearners():
                yield from self._apply_duties(message)
            case WhoAreYou():
                yield effects.SendMessage(self.hello)
                held_steps = {name: slot.student.num_steps for name, slot in self.slots.items()}
                assert self._abilities is not None
                yield effects.SendMessage(self._abilities.model_copy(update={"holds": held_steps}))

    def _apply_duties(self, duties: AssignLearners) -> effects.EffectGenerator[None]:
        """Start the learners that are assigned, and release all others."""
        self._duties = duties
        self._configure_store(duties.store_address, self._update_routing())
        for name in self.slots.keys() - duties.students.keys():
            slot = self.slots.pop(name)
            for message in (slot.progress_message(), *slot.state_messages(self.file_sender)):
                yield effects.SendMessage(message)
            yield effects.SendMessage(LearnerReleased(pupil=name, num_steps=slot.student.num_steps))
        for name in duties.students.keys() - self.slots.keys():
            yield from self._isolate_errors(name, self._start_learner(name))
        for name, slot in self.slots.items():
            if not slot.study.kin:  # the search for related tasks must not delay their updates
                slot.sharing_s = 0.0
            slot.study.kin = self._related_learners(name)
            if slot.affinity_probe is not None:
                slot.affinity_probe.idle_learners = frozenset(duties.idle)
                slot.affinity_probe.is_done |= name not in duties.seeking_affinity
                slot.affinity_probe.is_needed_by_others = bool(duties.seeking_affinity)
            self._direct_model_probe(name, slot)

    def _direct_model_probe(self, name: str, slot: LearnerSlot) -> None:
        duties = self._duties
        if not (duties.seeking_models and name in duties.comparing_models):
            slot.model_probe = None
            return
        settings = replace(slot.student.settings, held_out_fraction=SCOUT_HELD_OUT)
        probe = slot.model_probe = slot.model_probe or ModelProbe(
            make_scout=partial(TaskStudent, self._task_setup(settings.task), settings),
            limits=Limits(self.job.until),
            **self._scout_options(name),
        )
        probe.idle_learners = probe.other_learners.difference(duties.comparing_models)
        probe.is_done |= name not in duties.seeking_models

    def _scout_options(self, name: str) -> dict[str, Any]:
        sharing = self.job.knowledge
        assert sharing is not None
        groups = sharing.groups_of(self.spec.students) or (self.spec.students,)
        return {
            "other_learners": frozenset(self.spec.students) - {name},
            "every_steps": 1,
            "start_steps": 0,
            "republish_s": sharing.max_age_s / 2,
            "allowed": frozenset(other for group in groups if name in group for other in group),
        }

    def _start_learner(self, name: str) -> effects.EffectGenerator[None]:
        files = self._pop_files(name)
        self.slots[name] = yield _user_computation(
            "its start", partial(self._make_slot, name, files)
        )
        if self.slots[name].is_done:  # resumed at its limit: no step would trigger a report
            yield from self._report_progress(self.slots[name])

    def _update_routing(self) -> UpdateRouting:
        """Return which updates to exchange. All are needed until related tasks have been found."""
        duties = self._duties
        return (
            ALL_UPDATES
            if duties.seeking_affinity or duties.seeking_models
            else UpdateRouting.of(duties.students, duties.groups)
        )

    def _pop_files(self, name: str) -> dict[str, bytes]:
        paths = [path for path in self._assembly.files if path.startswith(f"{name}/")]
        return {path: self._assembly.files.pop(path) for path in paths}

    def _related_learners(self, name: str) -> frozenset[str]:
        groups = [group for group in self._duties.groups if name in group]
        return frozenset(other for group in groups for other in group if other != name)

    # -- learners ---------------------------------------------------------------------------------

    def _make_slot(self, name: str, files: Mapping[str, bytes]) -> LearnerSlot:
        """Create a learner, and resume it from `files` if there are any."""
        sharing = self.job.knowledge
        setup = self._task_setup(self.spec.students[name])
        compares_models = self._can_compare(setup) and fits_saved_state(SHARES_KEY, name, files)
        classifier, warnings = self._inspect(name, files)
        if compares_models:
            warnings.clear()
        student = make_student(self.job, name, setup, sharing, classifier, compares_models)
        if files:
            student.resume(files)
        priority = self.spec.tasks[student.task].priority
        slot = LearnerSlot(self._make_study(student), student, priority, warnings=warnings)
        slot.is_done = self._is_done(slot)
        slot.updated_at_steps = student.num_steps
        slot.scored_epoch = student.data_epoch
        slot.weighted_time_s = min(
            (other.weighted_time_s for other in self.slots.values()), default=0.0
        )
        if sharing is not None and sharing.chooses_method(self.spec):
            slot.affinity_probe = ScoutProbe(**self._scout_options(name))
            if isinstance(student, PrototypeStudent) and not student.shares_model:
                slot.affinity_probe.make_scout = student.make_scout
        elif sharing is not None and sharing.groups == "auto":
            slot.affinity_probe = AffinityProbe(
                frozenset(self.spec.students) - {name},
                sharing.every_steps,
                partial(self._make_peer, slot.study),
                max(MIN_STEPS_ALONE, sharing.after),
                sharing.max_age_s / 2,
            )
        return slot

    def _can_compare(self, setup: LearnerSetup) -> bool:
        sharing = self.job.knowledge
        if not (sharing and sharing.chooses_method(self.spec) and sharing.share == "auto"):
            return False
        return isinstance(setup.task, Supervised) and not isinstance(setup.task.train, Streamed)

    def _inspect(
        self, name: str, files: Mapping[str, bytes]
    ) -> tuple[Classifier | None, list[str]]:
        """Return the task's classifier if `method: auto` can train it, and warnings if not."""
        sharing = self.job.knowledge
        task = self.spec.students[name]
        is_supervised = isinstance(self.spec.tasks[task], SeparateTask)
        if not (sharing and sharing.chooses_method(self.spec) and is_supervised):
            return None, []
        try:
            classifier = inspect_classifier(self._task_setup(task))
            if not fits_saved_state(MODE_KEY, name, files):
                raise KnowledgeUpdateError("its checkpoint was trained with another method")
        except KnowledgeUpdateError as error:
            return None, [
                f"It cannot train through prototypes, because {str(error).rstrip('.')}. It "
                "exchanges parameters with other such tasks instead, as with `method: parameters`, "
                f"and holds out {sharing.held_out:.0%} of its samples to test them."
            ]
        return classifier, []

    def _make_peer(self, study: KnowledgeExchange, name: str) -> TaskStudent | None:
        """Build an untrained copy of another learner, or return None if its updates do not fit."""
        peer = make_student(self.job, name, self._task_setup(self.spec.students[name]), None)
        return peer if can_teach(peer, study.student, [*study.currencies.values()]) else None

    def _make_study(self, student: TaskStudent) -> KnowledgeExchange:
        sharing = self.job.knowledge
        if sharing is None:
            return KnowledgeExchange(student, [])
        rules = make_exchange_rules(sharing)
        if student.shares_model:
            gate = AcceptanceTest() if student.settings.held_out_fraction else AcceptAll()
            return KnowledgeExchange(
                student, [ParameterFusion(part="*")], replace(rules, gate=gate)
            )
        if isinstance(student, PrototypeStudent):  # its teachers have been tested by the scouts
            return KnowledgeExchange(student, [ParameterFusion()], replace(rules, gate=AcceptAll()))
        if self._transfer_methods is None:
            self._transfer_methods = make_transfer_methods(sharing, self.job.root)
        return KnowledgeExchange(student, self._transfer_methods, rules)

    def _task_setup(self, task: str) -> LearnerSetup:
        if task not in self._setups:
            spec = self.spec.tasks[task]
            job = self.job
            optimizer = spec.optimizer or job.optimizer
            assert optimizer is not None
            self._setups[task] = setup_for_task(job, task, spec, optimizer, self._device)
        return self._setups[task]

    def _measure_tasks(self) -> TaskCapabilities:
        """Find out which tasks this agent can train, and how long a step of each takes."""
        step_s = dict[str, float]()
        failures = dict[str, str]()
        found = {}
        traceback = ""
        for task in self.spec.tasks:
            try:
                learner = ModelLearner(self._task_setup(task))
                step_s[task] = self._time_steps(learner)
                found[task] = learner.signature()
                del learner  # The next task needs its memory.
            except Exception as error:  # of the user's own code: the other tasks go on
                failures[task] = f"its first steps failed: {quoted(error)}"
                traceback = traceback_of(error)
        return TaskCapabilities(
            step_s=step_s, refused=failures, traceback=traceback, signatures=found
        )

    def _time_steps(self, learner: ModelLearner) -> float:
        if learner.evaluator is not None:  # A simulator takes no step only for timing.
            return self.job.batch * max(learner.evaluator.copies.step_s, MIN_SIMULATOR_STEP_S)
        indices = list(range(min(self.job.batch, learner.task.num_train)))
        learner.step(indices)
        began_s = self._clock()
        for _ in range(NUM_TIMED_STEPS):
            learner.step(indices)
        return (self._clock() - began_s) / NUM_TIMED_STEPS

    def _train_step(self, slot: LearnerSlot) -> effects.EffectGenerator[None]:
        """Take one step of a learner, then share knowledge and report progress if that is due."""
        began_s = yield effects.Now()
        seen_before = slot.student.num_samples_seen
        step = yield from self._stoppable(slot, slot.student.step)
        if (loss := (yield _user_computation("a step", step, self.job.batch))) is None:
            return
        num_samples = max(1, slot.student.num_samples_seen - seen_before)
        slot.recent_loss.add(loss, num_samples, slot.student.num_steps)
        stepped_s = yield effects.Now()
        messages = yield _user_computation(
            "a knowledge update", partial(self._share_knowledge, slot, stepped_s)
        )
        now_s = yield effects.Now()
        slot.training_s += stepped_s - began_s
        slot.sharing_s += now_s - stepped_s
        slot.weighted_time_s += (now_s - began_s) / max(slot.priority, 1e-9)
        if self._is_done(slot):
            slot.warn_of_missed_sharing()
        for message in (*messages, *slot.warning_messages()):
            yield effects.SendMessage(message)
        yield from self._report_progress(slot)

    def _stoppable(
        self, slot: LearnerSlot, run: Callable[[], T], is_last: bool = False
    ) -> effects.EffectGenerator[Callable[[], T | None]]:
        """Wrap a computation, so that it returns None if its simulator delays the run's end."""
        student = slot.student
        if not isinstance(student, ActingStudent):
            return run
        is_stopped = yield effects.WatchMessages(Stop)
        until_s = self._clock() + (MIN_OVERTIME_S if is_last else ROLLOUT_GRACE_S)

        def check() -> None:
            if self._clock() > until_s and (is_last or is_stopped()):
                raise Aborted("the run has to stop")

        def checked() -> T | None:
            with suppress(Aborted), student.checking_rollouts(check):
                return run()
            return None

        return checked

    def _share_knowledge(self, slot: LearnerSlot, now_s: float) -> Messages:
        """Exchange knowledge updates if that is due, and return messages about the outcome."""
        sharing = self.job.knowledge
        student = slot.student
        study = slot.study
        if sharing is None or self._is_done(slot):
            return []  # judging an update may take steps
        probes = filter(None, (slot.affinity_probe, slot.model_probe))
        probe_messages = [m for probe in probes for m in self._probe_affinity(slot, probe, now_s)]
        if slot.is_alone:
            if study.kin and not slot.is_too_late:
                self._join_related(slot)
            return probe_messages
        is_due = student.num_steps >= sharing.after and not student.num_steps % sharing.every_steps
        if not (is_due and self._can_afford_sharing(slot, sharing)) or self._is_fine_tuning(slot):
            return probe_messages
        store = MeteredUpdateStore(
            self.update_store, student.published_bytes, (PROBE_METHOD, ModelProbe.fusion.name)
        )
        events = study.meet(store) if study.kin else study.learn(())  # forgets earlier ones
        if student.shares_model:
            size = 1 + sum(isinstance(event, UpdateAccepted) for event in events)
            fusion = OuterStepFusion(part="*", start_N=student.vector(), group_size=size)
            study.currencies[fusion.name] = fusion
        return [
            *probe_messages,
            *(message for event in events for message in self._event_messages(slot, event)),
        ]

    def _join_related(self, slot: LearnerSlot) -> None:
        """Start to share, unless too little training is left to recover from the change."""
        assert isinstance(slot.affinity_probe, ScoutProbe)
        student = slot.student
        slot.is_too_late = self._is_too_late(slot)
        if slot.is_too_late:
            slot.warnings.append(TOO_LATE)
        elif student.name in self._duties.sharing_models:
            student.shares_model = True
            slot.study = self._make_study(student)
            slot.study.kin = self._related_learners(student.name)
        elif isinstance(student, PrototypeStudent):
            slot.affinity_probe.hand_over(student)

    def _is_too_late(self, slot: LearnerSlot) -> bool:
        fraction = Limits(self.job.until).fraction(slot.done) or 0.0
        return slot.is_alone and fraction > 0.5 and slot.student.num_steps > SCOUT_STEPS

    def _can_afford_sharing(self, slot: LearnerSlot, sharing: KnowledgeSettings) -> bool:
        """Return whether `every: auto` leaves time for an update. A fixed interval always does."""
        spent_s = slot.training_s + slot.sharing_s
        limit = MAX_AVERAGING_FRACTION if slot.student.shares_model else MAX_SHARING_FRACTION
        return sharing.every != "auto" or slot.sharing_s <= limit * spent_s

    def _is_fine_tuning(self, slot: LearnerSlot) -> bool:
        fraction = Limits(self.job.until).fraction(slot.done) or 0.0
        if not slot.student.shares_model or fraction < 0.75:
            return False
        return slot.student.num_steps * (1 / fraction - 1) < FINE_TUNING_STEPS

    def _probe_affinity(self, slot: LearnerSlot, probe: AffinityProbe, now_s: float) -> Messages:
        store = MeteredUpdateStore(self.update_store, slot.student.published_bytes)
        try:
            result = probe.advance(slot.student, store, now_s)
        except STORE_ERRORS as error:
            steps = slot.student.num_steps
            return self._event_messages(
                slot, UpdateStoreFailed(slot.student.name, steps, str(error))
            )
        if result is None:
            return []
        about = {
            "is_too_late": self._is_too_late(slot),
            "compares_models": slot.student.settings.compares_models and not slot.uses_prototypes,
            "is_of_models": probe is slot.model_probe,
        }
        return [result.model_copy(update=about)]

    def _event_messages(self, slot: LearnerSlot, event: KnowledgeEvent) -> Messages:
        fields = event.fields()
        if isinstance(event, UpdateStoreFailed):
            if slot.is_disconnected:
                return []  # reported once, until it is back
            slot.is_disconnected = True
            return [UpdateStoreLost(**fields)]
        slot.is_disconnected = False
        received_bytes = slot.student.received_bytes
        received_bytes[event.currency] = received_bytes.get(event.currency, 0) + event.num_bytes
        if isinstance(event, UpdateAccepted):
            slot.updated_at_steps = slot.student.num_steps
            fields = {**fields, "gain": event.gain if math.isfinite(event.gain) else 0.0}
        return [TransferOutcome(**fields)]

    def _report_progress(self, slot: LearnerSlot) -> effects.EffectGenerator[None]:
        """Send a learner's progress, metrics and state, each at its own interval."""
        now_s = yield effects.Now()
        is_done = slot.is_done = self._is_done(slot)
        is_pass_due = slot.student.data_epoch - slot.scored_epoch >= self.job.score_every
        # All learners together keep to these fractions of the time.
        scoring_s = len(self.slots) * slot.score_took_s / MAX_SCORING_FRACTION
        saving_s = len(self.slots) * slot.save_took_s / MAX_SAVING_FRACTION
        is_time_due = now_s - slot.scored_at_s >= max(SCORE_INTERVAL_S, scoring_s)
        if is_done or is_pass_due or (is_time_due and not self.job.has_patience):
            yield from self._evaluate(slot)
            slot.scored_at_s = yield effects.Now()
            slot.score_took_s = slot.scored_at_s - now_s
            slot.reported_at_s = -math.inf
        if is_done or now_s - slot.reported_at_s >= REPORT_INTERVAL_S:
            slot.reported_at_s = now_s
            yield effects.SendMessage(slot.progress_message())
        every_s = self.job.checkpoint_every_s
        every_s = STATE_INTERVAL_S if every_s == "auto" else every_s
        if is_done or now_s - slot.saved_at_s >= max(every_s, saving_s):
            for message in slot.state_messages(self.file_sender):
                yield effects.SendMessage(message)
            slot.saved_at_s = yield effects.Now()
            slot.save_took_s = slot.saved_at_s - now_s

    def _finish(self, stop: Stop) -> effects.EffectGenerator[None]:
        """Send the final metrics and state of each learner."""
        for name, slot in () if stop.at_once else list(self.slots.items()):
            yield from self._isolate_errors(name, self._finish_learner(slot))
        for setup in self._setups.values():
            close_environments(setup.task)
        yield effects.SendMessage(Goodbye())

    def _finish_learner(self, slot: LearnerSlot) -> effects.EffectGenerator[None]:
        if not slot.is_done:
            slot.warn_of_missed_sharing()
        # The state is sent first, because the evaluation may fail.
        for message in (*slot.state_messages(self.file_sender), *slot.warning_messages()):
            yield effects.SendMessage(message)
        yield from self._evaluate(slot, is_last=True)
        for message in (slot.progress_message(), *slot.best_messages(self.file_sender)):
            yield effects.SendMessage(message)

    def _evaluate(self, slot: LearnerSlot, is_last: bool = False) -> effects.EffectGenerator[None]:
        score = yield from self._stoppable(slot, slot.student.score, is_last)
        if (metrics := (yield _user_computation("its evaluation", score))) is None:
            if is_last and slot.scored_step != slot.student.num_steps:
                yield effects.SendMessage(DataWarning(text=f"{slot.student.task}: {NOT_EVALUATED}"))
            return
        if not is_last:
            slot.scored_step = slot.student.num_steps
        best = best_metric_of(self.job.best, self.spec.tasks[slot.student.task].scores)
        slot.note_scores(metrics, best)


def _user_computation[T](
    description: str, run: Callable[[], T], *batch_sizes: int
) -> effects.Compute:
    """Wrap a call of the user's code, so that its exceptions become UserCodeError."""

    def guarded() -> T:
        try:
            return run()
        except Exception as error:
            raise UserCodeError(f"{description} failed: {quoted(error)}") from error

    return effects.Compute(guarded, batch_sizes)
