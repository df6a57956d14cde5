"""Receives the files of checkpoints and best weights, which agents send whole or offer."""

from __future__ import annotations

from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.file_offers import (
    RESPONSE_PREFIX,
    SPARE_FILE,
    FileOffer,
    OfferClosed,
)
from coterie.cluster.transport.control.messages import StateChunk
from coterie.rounds.coordinator.group.frozen_weights import FROZEN_TICKET, completed
from coterie.rounds.coordinator.state.run_report import log_final
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.uploads import Upload
from coterie.rounds.coordinator.state_cost import chunk_sizes_bytes, request_sizes_bytes
from coterie.runs.checkpoints.best_weights import BEST_FILE
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.checkpoints.stored_weights import WEIGHTS_FILE
from coterie.runs.log.events import RunWarning


def handle_chunk(run: Run, name: str, chunk: StateChunk) -> None:
    """Add a chunk of requested pieces, or of a small file."""
    results = run.results
    if chunk.file.startswith(RESPONSE_PREFIX):
        if results.uploads.receive(name, chunk, run.now_s) and not run.membership.is_large:
            advance_uploads(run)
    elif _is_wanted(run, name, chunk):
        _check_owner(run, name, chunk)
        if _is_of_checkpoint(chunk) and results.partial_checkpoint:
            assembler = results.partial_checkpoint.chunks
        else:
            assembler = results.incoming_weights.setdefault(name, FileAssembler())
        assembler.add(chunk)
        if (data := assembler.files.pop(chunk.file, None)) is not None:
            _accept(run, name, chunk, data)


def handle_offer(run: Run, name: str, offer: FileOffer) -> None:
    """Take a file that a local agent has staged, or start to request its missing pieces."""
    uploads = run.results.uploads
    if uploads.is_closed(name, offer.token):
        run.outbox.send(name, OfferClosed(token=offer.token))
    elif (upload := uploads.assemble(name, offer)) is not None:
        offer = upload.offer
        if is_wanted := _is_wanted(run, name, offer):
            _check_owner(run, name, offer)
        if offer.is_staged:
            upload.staged = run.staged_file(name, offer.token)
            if upload.staged is None:
                if is_wanted:
                    _give_up(run, upload)
                return
        uploads.add(upload, run.staging_folder if is_wanted else None)
        if is_wanted or offer.file == SPARE_FILE:
            _close_superseded(run, upload)
        if not run.membership.is_large:  # A large run advances all uploads by the clock.
            advance_uploads(run)


def advance_uploads(run: Run) -> None:
    """Accept complete files, close the offers that are no longer needed, and request pieces."""
    results = run.results
    uploads = run.results.uploads
    for upload in [each for each in uploads.open if each.offer.file != SPARE_FILE]:
        if not _is_wanted(run, upload.agent, upload.offer):
            _close(run, upload)
        elif not upload.missing:
            _close(run, upload)
            _accept(run, upload.agent, upload.offer, upload.data)
        elif not uploads.can_complete(upload):
            _close(run, upload)
            _give_up(run, upload)
    for upload in [each for each in uploads.open if each.offer.file == SPARE_FILE]:
        if results.is_saved or not upload.is_held:
            _close(run, upload)
    if uploads.open:
        _request_pieces(run)


def _request_pieces(run: Run) -> None:
    uploads = run.results.uploads
    partial = run.results.partial_checkpoint
    names = sorted({upload.agent for upload in uploads.open if upload.is_held})
    if partial is not None and any(map(run.is_local, partial.missing_members)):
        names = [*filter(run.is_local, names)]  # Their files may contain the pieces of the others.
    request_bytes = request_sizes_bytes(run, names)
    chunk_bytes = chunk_sizes_bytes(run, names)
    for name in names:
        for each in uploads.next_requests(name, request_bytes[name], chunk_bytes[name], run.now_s):
            run.outbox.send(name, each)


def _is_of_checkpoint(message: StateChunk | FileOffer) -> bool:
    return message.file not in (BEST_FILE, SPARE_FILE) and message.ticket != FROZEN_TICKET


def _is_wanted(run: Run, name: str, message: StateChunk | FileOffer) -> bool:
    if message.file == BEST_FILE:
        # Weights that were awaited still count if a local agent has joined since.
        awaited = run.results.awaited_best
        return run.speaks_for_all(name) or (awaited is not None and awaited.member == name)
    if not _is_of_checkpoint(message):
        return name == run.results.frozen_sender and message.file == WEIGHTS_FILE
    partial = run.results.partial_checkpoint
    if partial is None or message.ticket != partial.after_round:
        return False
    # After a failure, a round of the same number may have another result.
    return isinstance(message, StateChunk) or message.group_version == partial.group_version


def _check_owner(run: Run, name: str, message: StateChunk | FileOffer) -> None:
    partial = run.results.partial_checkpoint
    if partial is None or not _is_of_checkpoint(message):
        return
    members = partial.meta["members"]
    stem = message.file.removesuffix(".safetensors")
    is_own_state = stem == f"state/{name}" and name in members
    if not (is_own_state or (stem == "model" and name == partial.model_sender)):
        raise BadMessage(f"{name} sent a checkpoint file that is not its own: {message.file!r:.80}")


def _close_superseded(run: Run, newest: Upload) -> None:
    """Close an agent's earlier offers of the same file.

    During training, the oldest best weights are finished, or a slow link would never deliver any.
    """
    key = newest.agent, newest.offer.file
    earlier = [each for each in run.results.uploads.open if (each.agent, each.offer.file) == key]
    keeps_oldest = newest.offer.file == BEST_FILE and not (run.stop_reason or run.reached_limit())
    for upload in earlier[int(keeps_oldest) : -1]:
        _close(run, upload)


def _close(run: Run, upload: Upload) -> None:
    run.results.uploads.close(upload)
    if upload.is_held and not upload.offer.is_staged:
        run.outbox.send(upload.agent, OfferClosed(token=upload.offer.token))


def _give_up(run: Run, upload: Upload) -> None:
    text = f"{upload.offer.file} did not arrive from {upload.agent}. The earlier file is kept."
    run.outbox.log(RunWarning(text=text))
    _accept(run, upload.agent, upload.offer, None)


def _accept(run: Run, name: str, message: StateChunk | FileOffer, data: FileData | None) -> None:
    """Put a complete file where it belongs. Without data, stop waiting for it."""
    results = run.results
    partial = run.results.partial_checkpoint
    if data is not None and not message.file.startswith("state/"):
        data = completed(results, data)
    if message.file == BEST_FILE:
        if data is not None:
            run.outbox.best_weights.append((BEST_FILE, data))
        awaited = results.awaited_best
        if awaited is not None and (awaited.member, awaited.round) == (name, message.ticket):
            results.best_value = results.best_value if data is None else awaited.value
            results.awaited_best = None
            results.has_lost_best = data is None
    elif message.ticket == FROZEN_TICKET:
        results.frozen_sender = None
    elif data is None:
        results.partial_checkpoint = None
    elif partial is not None:
        partial.files[message.file] = data
        if partial.is_complete:
            # Since the request, rounds may have returned samples that nobody trained on.
            partial.meta = {**partial.meta, **run.progress.checkpoint_ledger.to_checkpoint()}
            partial.meta |= run.progress.step_losses.to_checkpoint()
            results.complete_checkpoint(run.outbox, run.now_s)
            _log_saved_rounds(run)


def _log_saved_rounds(run: Run) -> None:
    """Log the rounds of the newest checkpoint now, because a run that resumes from it cannot."""
    saved_round = run.results.last_saved_round
    group = run.membership.group
    # A failure can undo a synchronous round until every agent holds it, even a late one.
    holders = group.members if run.membership.server.is_used else run.progress.last_cohort
    rounds = (run.progress.reported_rounds.get(name, 0) for name in holders)
    if group.is_asynchronous or all(number >= saved_round for number in rounds):
        run.progress.ledger.finalize(saved_round)
        log_final(run)
