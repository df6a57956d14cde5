"""Explains the roles of the agents in plain words."""

from __future__ import annotations

from collections.abc import Iterable

from coterie.errors import format_size
from coterie.planner.listing import format_names
from coterie.runs.log.event_text import format_duration
from coterie.split.planning.roles import OnlineWork, Roles


def roles_by_agent(roles: Roles) -> dict[str, list[str]]:
    """Return the roles of each agent, by its name."""
    learners, teachers = roles.places
    groups = {"learns": learners, "generates": roles.generators.keys(), "teaches": teachers}
    names = sorted({*learners, *teachers, *roles.generators, *roles.unused})
    return {name: [verb for verb, group in groups.items() if name in group] for name in names}


def describe_roles(roles: Roles) -> str:
    """Say in one sentence who does what."""
    learners, teachers = roles.places
    parts = [_do(learners, "learn", "learns"), _do(roles.generators, "generate", "generates")]
    return "; ".join([*parts, *([_do(teachers, "teach", "teaches")] if teachers else [])])


def _do(names: Iterable[str], plural: str, singular: str) -> str:
    listed = sorted(names)
    return f"{format_names(listed)} {singular if len(listed) == 1 else plural}"


def explain_roles(work: OnlineWork, roles: Roles) -> list[str]:
    """Return the predictions from which the roles were chosen."""
    lag = f"may lag by {work.max_lag} steps" if work.max_lag else "use only the newest adapter"
    reasons = [
        f"With responses of about {work.response_tokens:.0f} tokens, a step is predicted to take "
        f"{format_duration(roles.step_s)}, of which the learner works for "
        f"{format_duration(roles.learn_s)}. No other placement is clearly faster.",
        f"Generators {lag}. The adapter takes {format_size(work.adapter_bytes, 'MB')}.",
    ]
    if roles.teachers:
        reasons.append(
            f"The teacher holds its weights in {roles.teachers[0].bits} bits, and scores a step in "
            f"{format_duration(roles.teach_s)}."
        )
    for name, each in roles.generators.items():
        link = f" and {format_duration(each.adapter_s)} for the adapter" if each.adapter_s else ""
        reasons.append(f"{name} needs {format_duration(each.group_s)} for a prompt{link}.")
    return reasons + [f"{name} does not generate, because {r}." for name, r in roles.unused.items()]
