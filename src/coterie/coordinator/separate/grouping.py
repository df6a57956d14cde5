"""Groups related tasks by measured affinity, where the job does not name the groups."""

from __future__ import annotations

import math

from coterie.coordinator.separate.run_state import SeparateRun
from coterie.knowledge.affinity_graph import build_affinity_graph
from coterie.runs import events
from coterie.transport.control.task_messages import AffinityReport

PATIENCE_S = 30.0  # the wait for other learners' affinities after the first report


def record_affinity(run: SeparateRun, message: AffinityReport) -> None:
    """Record a learner's affinities to the others, and warn about unknown ones."""
    student, row = message.pupil, dict(message.affinities)
    if not run.affinities:
        run.first_affinity_s = run.now_s
    run.affinities[student] = row
    run.outbox.log(events.Affinity(pupil=student, row=row))
    unknown = [
        name
        for name, others in run.affinities.items()
        if others and not (_has_affinity(row, name) or _has_affinity(others, student))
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
    graph = build_affinity_graph("cross loss", rows)
    groups = tuple(group for group in graph.groups() if len(group) > 1)
    if run.is_grouped and groups == run.groups:
        return False
    run.outbox.log(events.TaskGroups(groups=groups))
    run.groups, run.is_grouped = groups, True
    return True


def _has_affinity(row: dict[str, tuple[float, float]], name: str) -> bool:
    return name in row and math.isfinite(row[name][0])
