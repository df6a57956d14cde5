"""Avoids sending frozen weights between the coordinator and its agents more than once.

The coordinator keeps the first file that contains them, and fills them into later files, so that
every stored file is complete. An agent that already has the frozen weights receives files without
them.
"""

from __future__ import annotations

from collections.abc import Mapping

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import split_file
from coterie.rounds.coordinator.state.progress import RunResults
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state_cost import chunk_sizes_bytes
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.checkpoints.stored_weights import WEIGHTS_FILE
from coterie.runs.checkpoints.weights_file import WeightsFile

FROZEN_TICKET = -2  # marks a state that is requested only for its frozen weights


def completed(results: RunResults, data: FileData) -> FileData | None:
    """Add the frozen weights to a file from an agent, or return None if they are unknown."""
    file = WeightsFile.parse(data)
    held = results.frozen_file
    if file is None:
        return data
    if file.is_whole:
        results.frozen_file = held or file  # never replace it: files in transit rely on it
        return data
    return file.with_frozen_of(held) if held and held.frozen.digest == file.frozen.digest else None


def fetch_frozen_nearby(run: Run) -> None:
    """Fetch the frozen weights from an idle local agent, so that no remote one has to send them."""
    membership = run.membership
    results = run.results
    nearby = [name for name in run.own_agents or () if name in membership.members]
    holders = [name for name in nearby if membership.members[name].frozen_digest]
    are_members_remote = set(nearby).isdisjoint(membership.group.members)
    is_lacking = results.frozen_file is None and results.frozen_sender is None
    if holders and are_members_remote and is_lacking and not run.rounds.holds_model_on_server:
        results.frozen_sender = holders[0]
        version = membership.group.version
        request = messages.SendState(
            group_version=version,
            ticket=FROZEN_TICKET,
            includes_model=True,
            lists_pieces=True,
            chunk_bytes=chunk_sizes_bytes(run, holders)[holders[0]],
        )
        run.outbox.send(holders[0], request)


def files_for_welcome(run: Run) -> dict[str, bytes]:
    """Return a script's first weights and the files of a checkpoint, for a new agent.

    Every agent repeats the script's set-up, which may copy the first weights. A checkpoint with
    frozen weights is withheld until the agent has built its model.
    """
    if run.resume is None or run.has_begun or _resumed_weights(run):
        return dict(run.start_files)
    return {**run.start_files, **run.resume.files}


def send_withheld_checkpoint(run: Run, name: str) -> None:
    """Send the checkpoint once an agent has reported which frozen weights it has."""
    if run.resume is None or run.has_begun or not (weights := _resumed_weights(run)):
        return
    run.results.frozen_file = run.results.frozen_file or weights
    files = run.resume.files
    states = sorted(file for file in files if file.startswith("state/"))
    own = [file for file in states if file == f"state/{name}.safetensors"]
    wanted = [WEIGHTS_FILE, *(own or states[:1])]
    send_files(run, name, -1, {file: files[file] for file in wanted})


def send_files(run: Run, name: str, ticket: int, files: Mapping[str, FileData]) -> None:
    """Send state files to an agent, without the frozen weights if it already has them."""
    held = run.membership.members[name].frozen_digest
    for file, data in files.items():
        weights = WeightsFile.parse(data)
        sent = weights.without_frozen() if weights and weights.frozen.digest == held else data
        for chunk in split_file(ticket, file, sent):
            run.outbox.send(name, chunk)


def _resumed_weights(run: Run) -> WeightsFile | None:
    """Return the weights of the resumed checkpoint if they include frozen ones."""
    weights = WeightsFile.parse(run.resume.files.get(WEIGHTS_FILE)) if run.resume else None
    return weights if weights and weights.is_whole else None
