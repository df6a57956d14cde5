"""Places learners on agents, and groups related tasks by their measured affinity."""

from __future__ import annotations

import math
from collections.abc import Iterable

from coterie.cluster.transport.control.messages import AffinityReport, DataWarning
from coterie.knowledge.affinity_graph import (
    MIN_CORRELATION,
    TOO_LATE,
    averaging_members,
    build_affinity_graph,
    gaining_members,
)
from coterie.planner.placement.learners import (
    LearnerAssignment,
    assign_learners,
    describe_colocation,
)
from coterie.runs.log import events
from coterie.separate.coordinator.run_state import LearnerState, SeparateRun, describe_placement

PLACEMENT_INTERVAL_S = 30.0  # between checks whether a move is worthwhile
PLACEMENT_DELAY_S = 2.0  # the wait after a learner finishes, since others may finish soon
RECONNECT_TIMEOUT_S = 5.0  # a restarted coordinator gives up on agents that are silent this long


class LearnerPlacement:
    """Decides which agent runs which learner, and starts the training."""

    def __init__(self, run: SeparateRun, is_restarted: bool) -> None:
        self._run = run
        self._is_restarted = is_restarted
        self._last_update_s = 0.0
        self._utility_loss = 0.0  # the cost of placing related tasks together

    @property
    def has_join_timed_out(self) -> bool:
        """Whether missing agents are no longer awaited.

        Tasks are independent, so once one agent is ready, the others may start later. The first
        agent, and agents that trained under an earlier coordinator, are awaited as long as they are
        alive.
        """
        run = self._run
        since_s = self._run.started_s
        if self._is_restarted or not run.capabilities:
            since_s = max(since_s, run.membership.last_sign_s(*run.late_agents))
        timeout_s = RECONNECT_TIMEOUT_S if self._is_restarted else run.job.agents.join_timeout_s
        return run.now_s > since_s + timeout_s

    def check(self) -> None:
        """Place the learners again if that is due and none of them is moving."""
        run = self._run
        is_due = run.now_s - self._last_update_s >= PLACEMENT_INTERVAL_S
        if run.has_begun and is_due and not any(r.moving_to for r in run.learners.values()):
            self.update("a move has become worthwhile")

    def check_soon(self) -> None:
        """Bring the next check forward, because a learner has finished."""
        due_s = self._run.now_s - PLACEMENT_INTERVAL_S + PLACEMENT_DELAY_S
        self._last_update_s = min(self._last_update_s, due_s)

    def update(self, cause: str) -> None:
        """Place the learners where they progress fastest. The first call starts training."""
        run = self._run
        if run.is_ending or not (run.has_begun or self._can_begin()):
            return
        is_start = not (run.has_begun or self._is_restarted)  # resumed learners do not move
        if not run.has_begun:
            self._begin_training()
        assignment = assign_learners(
            run.learners_to_place(), run.available_agents(), run.affinity_weights
        )
        self._last_update_s = run.now_s
        self._utility_loss = assignment.utility_loss
        self._fail_untrainable(assignment)
        for name, agent in assignment.agent_of.items():
            learner = run.learners[name]
            if learner.agent and learner.agent != agent:
                learner.moving_to = agent
            elif not learner.agent:
                self._place(learner, agent, is_start)
        self._log(cause)

    def finish_move(self, learner: LearnerState) -> None:
        """Start a learner on its new agent, after the old one has released it."""
        if learner.moving_to in self._run.capabilities:
            self._place(learner, learner.moving_to)
            self._log(f"{learner.name} has moved")
        else:  # that agent was lost meanwhile
            learner.agent = learner.moving_to = ""
            self.update(f"{learner.name} is to move")

    def _can_begin(self) -> bool:
        num_ready = len(self._run.capabilities)
        return num_ready > 0 and (num_ready >= self._run.num_agents or self.has_join_timed_out)

    def _begin_training(self) -> None:
        run = self._run
        run.training_began_s = run.now_s
        run.placement = {}
        sharing = run.job.knowledge
        if sharing is not None and not run.has_auto_groups:
            run.groups = sharing.groups_of(run.spec.students)
            run.is_grouped = True
            run.outbox.log(events.TaskGroups(groups=run.groups, by="the job"))

    def _place(self, learner: LearnerState, agent: str, is_start: bool = False) -> None:
        run = self._run
        if not is_start and (learner.last_report is not None or learner.num_saved_steps > 0):
            run.num_handed_over += 1
            run.outbox.log(
                events.TaskMoved(
                    pupil=learner.name,
                    to=agent,
                    from_steps=learner.num_saved_steps,
                    steps_again=max(0, learner.num_steps - learner.num_saved_steps),
                )
            )
        learner.agent = agent
        learner.moving_to = ""
        learner.placed_at_s = run.now_s

    def _fail_untrainable(self, assignment: LearnerAssignment) -> None:
        """Fail the tasks that every agent refuses."""
        run = self._run
        for name in assignment.unplaced:
            learner = run.learners[name]
            reasons = [
                capabilities.refused[learner.task]
                for capabilities in run.capabilities.values()
                if learner.task in capabilities.refused
            ]
            if reasons and len(reasons) == len(run.capabilities) and not learner.failure:
                learner.failure = reasons[0]
                text = (
                    f"No agent can train {name}: {reasons[0].removesuffix('.')}. The other tasks "
                    "continue."
                )
                run.outbox.log(events.RunWarning(text=text, pupil=name))

    def _log(self, cause: str) -> None:
        """Log the placement if it has changed."""
        run = self._run
        learners = [r for r in run.learners.values() if not r.failure]
        placement = {r.name: r.agent for r in learners}
        if placement == run.placement:
            return
        run.placement = placement
        active = {r.name: r.agent for r in run.active_learners}
        colocation = describe_colocation(active, run.affinity_weights, self._utility_loss)
        text = "; ".join(filter(None, (describe_placement(learners), colocation)))
        run.outbox.log(events.Placement(homes=placement, cause=cause, text=text))


PATIENCE_S = 30.0  # the wait for other learners' affinities after the first report


def record_affinity(run: SeparateRun, message: AffinityReport) -> None:
    """Record a learner's affinities to the others, and warn about unknown ones."""
    student = message.pupil
    row = dict(message.affinities)
    if not run.affinities:
        run.first_affinity_s = run.now_s
    about = message.model_dump(include={"gain", "is_too_late", "compares_models", "is_of_models"})
    event = events.Affinity(pupil=student, row=row, **about)
    run.add_affinity(event.fields())
    run.outbox.log(event)
    unknown = [
        name
        for name, others in run.affinities.items()
        if others and not (_has_affinity(row, name) or _has_affinity(others, student))
    ]
    if message.is_of_models:  # pairs of classifiers have had their warning
        unknown = [
            name
            for name, others in run.model_affinities.items()
            if name not in row and student not in others
            if not (run.affinities.get(name) and run.affinities.get(student))
        ]
    text = ""
    if message.reason:
        text = f"It is unknown which tasks are related to {student}: {message.reason}"
    elif row and unknown:
        text = (
            f"It is unknown whether {student} is related to {', '.join(unknown)}, because their "
            "models cannot be compared or no transfer method suits both. To let them exchange "
            "knowledge, name them in `knowledge.groups`, and choose a `knowledge.method` that "
            "works for different models."
        )
    if text:
        run.outbox.log(events.RunWarning(text=text, pupil=student))


def update_groups(run: SeparateRun) -> bool:
    """Group the learners that have reported affinities, and return whether groups changed.

    Slow learners join a group later, once they have reported too.
    """
    rows = {name: row for name, row in run.affinities.items() if not run.learners[name].failure}
    if run.is_ending or not (run.has_auto_groups and rows):
        return False
    is_early = run.now_s - run.first_affinity_s < PATIENCE_S
    if run.seeking_affinity and not run.is_grouped and is_early:
        return False
    has_new_models = _update_model_groups(run)
    rows = {name: row for name, row in rows.items() if name not in sum(run.model_groups, ())}
    found = _split_by_job_groups(run, *build_affinity_graph("cross loss", rows).groups())
    if run.has_auto_method:
        found = _without_latecomers(run, (gaining_members(group, run.gains) for group in found))
        # Learners without a scout test every update themselves, so they form one group.
        scoutless = {name for name, row in rows.items() if not row} - run.model_candidates
        found += _split_by_job_groups(run, tuple(sorted(scoutless))) + run.model_groups
    groups = tuple(group for group in found if len(group) > 1)
    if run.is_grouped and groups == run.groups and (groups or not has_new_models):
        return False
    had_groups = bool(run.groups)
    run.groups = groups
    run.is_grouped = True
    if groups or had_groups or not run.seeking_models:
        run.outbox.log(events.TaskGroups(groups=groups, model_groups=run.model_groups))
    return True


def _update_model_groups(run: SeparateRun) -> bool:
    """Decide which learners average their whole models, and return whether that was due."""
    if run.model_report_s is None:
        return False
    if run.seeking_models and run.now_s - run.model_report_s < PATIENCE_S:
        return False
    run.model_report_s = None
    trunk_sharers = sum(set(run.groups) - set(run.model_groups), ())
    rows = {
        name: {other: (value - MIN_CORRELATION, error) for other, (value, error) in row.items()}
        for name, row in run.model_affinities.items()
        if name not in trunk_sharers
    }
    found = _split_by_job_groups(run, *build_affinity_graph("correlation", rows).groups(errors=1))
    gaining = (averaging_members(group, run.model_gains) for group in found)
    run.model_groups = _without_latecomers(run, gaining)
    return True


def _without_latecomers(
    run: SeparateRun, groups: Iterable[tuple[str, ...]]
) -> tuple[tuple[str, ...], ...]:
    """Remove the learners that will not share, so that no partner relies on their updates."""
    groups = [group for group in groups if len(group) > 1]
    for name in (n for group in groups for n in group if n in run.latecomers):
        run.outbox.log_problem(DataWarning(text=f"{name}: {TOO_LATE}"))
    rest = (tuple(n for n in group if n not in run.latecomers) for group in groups)
    return tuple(group for group in rest if len(group) > 1)


def _split_by_job_groups(run: SeparateRun, *found: tuple[str, ...]) -> tuple[tuple[str, ...], ...]:
    sharing = run.job.knowledge
    if sharing is None or not isinstance(sharing.groups, list):
        return found
    allowed = sharing.groups_of(run.spec.students)
    return tuple(tuple(n for n in group if n in each) for group in found for each in allowed)


def _has_affinity(row: dict[str, tuple[float, float]], name: str) -> bool:
    return name in row and math.isfinite(row[name][0])
