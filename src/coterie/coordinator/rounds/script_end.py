"""Decides which users' scripts run to their end once training is over.

A script may evaluate and save its model after the loop, so it continues only with the final
weights. `Stop(at_once=True)` ends a script where it stands.
"""

from __future__ import annotations

from coterie.coordinator.rounds.frozen_weights import send_files
from coterie.coordinator.state.run_state import Run


def stop_scripts(run: Run) -> None:
    """Stop all agents, and first send the final weights to idle ones whose scripts continue."""
    membership, state = run.membership, run.results.final_state
    for name in [*membership.connected_names, *membership.suspects]:
        if state is not None and _needs_final_state(run, name):
            spare = sorted(file for file in state.files if file.startswith("state/"))[1:]
            files = {file: data for file, data in state.files.items() if file not in spare}
            send_files(run, name, state.meta["round"], files)
            run.outbox.send(name, run.stop_message())
        else:
            run.outbox.send(name, run.stop_message_for(name))


def _needs_final_state(run: Run, name: str) -> bool:
    """Whether an idle agent's script is the only one that writes results on its machine.

    Beside an agent that has trained, it would overwrite that agent's files with results that lack
    the epochs it missed, such as a history of losses or the best weights. An agent that joined by
    itself may work in another folder, so its script always continues.
    """
    membership = run.membership
    member = membership.members.get(name)
    if member is None or member.ready is None or run.final_failure or run.has_final_weights(name):
        return False
    neighbours = (
        other
        for other in membership.members
        if run.has_final_weights(other) and membership.host_of(other) == membership.host_of(name)
    )
    return run.is_remote(name) or all(map(run.is_remote, neighbours))
