"""Follows which agent runs a script's main process, which prints, logs and writes its files."""

from __future__ import annotations

import math

from coterie.rounds.coordinator.state.progress import MainRole
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.runs.log.event_text import printable


def required_agent(run: Run) -> str:
    """Return the agent that every plan must include, or "" if there is none.

    An idle agent passes over the steps that others train, so it could neither write their
    checkpoints nor update state that only the main process keeps.
    """
    if run.job.script is None:
        return ""
    names = (*run.membership.group.members, *sorted(run.planning.left_out))
    present = filter(run.membership.members.__contains__, names)
    first = min(present, key=run.rank_for_main_process, default="")
    return first if run.has_begun or run.is_local(first) else ""


def resting_agents(run: Run) -> set[str]:
    """Return the agents that must not train while the main process is away from their machine.

    Their scripts would write into the folder to which its files come back.
    """
    role = run.progress.main_role
    is_away = role.home and role.agent in run.membership.members
    return {role.home, *(run.own_agents or ())} if is_away else set()


def lost_main_state(run: Run) -> str:
    """Say which variables only the main process has updated, if a new group lacks that process."""
    changed = run.progress.changed_variables
    members = run.membership.group.members
    if run.progress.main_agent in members:
        return ""
    names = changed.pop(run.progress.main_agent, set()) - changed.get(members[0], set())
    listed = printable(", ".join(f"`{name}`" for name in sorted(names)))
    return listed and f"The main process was lost, and {members[0]} has not updated {listed}."


def follow_group(run: Run) -> None:
    """Give the role to the first member of a group that has just formed, and report a change."""
    group = run.membership.group
    progress = run.progress
    if run.job.script is None:
        return
    name = group.members[0]
    role = progress.main_role
    if role.agent not in ("", name):  # The chosen agent was lost, perhaps before it took over.
        progress.main_role = role = MainRole(wait_s=role.wait_s)
    if name != progress.main_agent and run.has_begun and progress.ledger.num_issued_steps:
        if name != role.agent:
            progress.main_moved_round = max(ack.round for ack in run.membership.group_acks.values())
        text = f"The script's main process moves from {progress.main_agent} to {name}"
        run.outbox.log(
            events.MainProcess(
                member=name,
                previous=progress.main_agent,
                text=f"{text}, because {role.reason}." if role.reason else f"{text}.",
                reason=role.reason,
                home=role.home,
                return_step=int(role.return_step) if role.return_step < math.inf else 0,
            )
        )
    progress.main_agent = name
    release_output(run, name)


def release_output(run: Run, name: str) -> None:
    """Show what an agent has printed and no other agent has shown."""
    for line in () if run.is_done else run.progress.output.release(name):
        run.outbox.log(events.ScriptOutput(member=name, text=line))


def complete_output(run: Run) -> None:
    """Show another agent's last lines if the main process was lost after training."""
    if _is_lost(run):
        for name in [m for m in run.membership.group.members if run.has_final_weights(m)][:1]:
            release_output(run, name)


def summary_notes(run: Run) -> list[str]:
    """Return the script's warnings that the summary repeats."""
    has_trained = run.job.script is not None and run.has_begun and run.progress.main_agent
    return [*run.progress.script_notes] if has_trained else []


def lacks_final_files(run: Run) -> bool:
    """Return whether no main process has surely run the script's code after its last step."""
    progress = run.progress
    if not (run.has_begun and progress.main_agent) or run.failure:
        return False
    return _is_lost(run) or progress.main_moved_round >= progress.ledger.committed


def _is_lost(run: Run) -> bool:
    has_left = run.has_sent_sigterm  # Its handler may have ended it, after saving.
    return run.is_ending and not has_left and not run.has_final_weights(run.progress.main_agent)
