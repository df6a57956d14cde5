"""The run of a real guest. Its own run folder holds the model and a log of all that it sent."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.config.federation import stand_in_data
from coterie.config.fields import CallableRef
from coterie.config.job import dump_job
from coterie.config.named_code import THIS_PROCESS
from coterie.errors import CheckpointError, JobError
from coterie.federation.connection import FederationConnection
from coterie.federation.frozen_weights import differing
from coterie.federation.guest import Guest
from coterie.federation.local_training import LocalTrainer
from coterie.federation.messages import BudgetUsed, FederationMessage, FinalModel, Train
from coterie.federation.noise_forecast import record_noise_warning
from coterie.federation.own_data import OwnData
from coterie.federation.privacy_account import PrivacyAccount
from coterie.federation.private_guest import PrivateGuest, forgetting_records, make_guest
from coterie.federation.split_history import GuestHistory
from coterie.federation.splits import public_sizes
from coterie.federation.terms import sent_scores
from coterie.machine.console.shell_commands import shell_words
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.checkpoints.manifest import read_meta
from coterie.runs.checkpoints.stored_weights import DELIVERED
from coterie.runs.folder.run_folder import write_job_file
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import format_number, join_some
from coterie.runs.log.shown_metrics import shown_metrics
from coterie.runs.recorder import RunRecorder
from coterie.sync.privacy.ledger import LEDGER_FILE
from coterie.tasks.building.allowed_calls import check_calls
from coterie.tasks.datasets.data_signature import describe_data
from coterie.tasks.learning_check import check_learning
from coterie.training.random_state import repeatable
from coterie.training.serialization import pack_state, tensor_parts, unpack_state
from coterie.training.snapshot import MODEL_FILE, state_file

GUEST = "guest"
MEMORY_FILE = state_file(GUEST)


class GuestRun:
    """Checks a guest's code and data, and then responds to a federation until it ends."""

    def __init__(
        self,
        name: str,
        data: OwnData,
        allowed: Collection[str],
        folder: Path,
        say: Callable[[str], None],
    ) -> None:
        job = data.job
        terms = data.terms
        assert job.task is not None
        self._name = name
        self._data = data
        self._folder = folder
        self._say = say
        self._account: PrivacyAccount | None = None
        if data.file.max_epsilon and not (job.privacy and job.privacy.protects_records):
            raise JobError(
                "Your data file sets `max_epsilon`, but this federation has no record-level "
                "privacy. Ask its owner to set `privacy.unit: record`, or remove your limit."
            )
        check_calls(job, terms.code, allowed)
        self._record = GuestHistory(folder, terms.lineage_id, name)
        train, test = samples = data.load(self._record.history)
        self._has_test = test is not None
        self._sizes = public_sizes(train)
        self._task = data.task_on(train, test or train)
        self._trainer = LocalTrainer(job, self._task)
        layout = self._trainer.values.layout
        if (layout.digest, layout.size) != (terms.layout, terms.num_values):
            raise JobError(
                f"Your model differs from the federation's: it has {layout.size:,} values, and "
                f"the federation's has {terms.num_values:,}. Install the same package versions as "
                "the federation's owner."
            )
        if terms.frozen and (names := differing(terms.frozen, self._trainer.frozen)):
            raise JobError(
                f"Your model's frozen weights or buffers differ from the federation's: {names}. "
                "They are never sent, so load the same pretrained weights as the federation's "
                "owner, with the same data type."
            )
        with forgetting_records(self._trainer, self._task):
            data.check(self._task, self._trainer.model, samples)
            for line in check_learning(self._task, self._trainer.model):
                say(line)
        say(f"Your data fit: {len(train):,} training samples, {len(test or ()):,} held out.")
        self.warning = record_noise_warning(job, layout.size, len(train))
        if self.warning:
            say(f"{WARNING_PREFIX}{self.warning}")
        self._newest: Train | FinalModel | None = None
        self._num_saves = 0

    def take_part(self, connection: FederationConnection) -> None:
        """Respond until the final model arrives. The newest model is saved even on failure."""
        try:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            raise JobError(
                f"Cannot write to {self._folder}: {error.strerror}. Choose another folder with "
                "--runs."
            ) from None
        with exclusive_use(self._folder), RunRecorder(self._folder) as self._run:
            self._begin()
            try:
                self._respond_until_end(connection)
            except KeyboardInterrupt:
                self._run.finish(INTERRUPTED)
                raise
            self._run.finish("the federation has ended")

    def _respond_until_end(self, connection: FederationConnection) -> None:
        which = "newest"
        try:
            connection.join(self._data.terms)
            self._say("Joined. Rounds begin when enough guests are present.")
            with repeatable(self._data.job.deterministic):
                self._answer_all(connection)
            which = "final"
        finally:
            if self._newest is not None:
                self._say(f"The {which} model is {self._save()}")
                folder = shell_words(self._folder)
                self._say(f"Use it with: coterie predict {folder} FILE --step latest")

    def _stop_if_requested(self) -> None:
        self._run.poll_requests()
        if self._run.is_interrupted:
            raise KeyboardInterrupt

    def _begin(self) -> None:
        job = self._data.job
        file = self._data.file
        assert job.task is not None
        self._guest = self._make_guest()
        self._record.write()
        if checkpoint.run_checkpoints(self._folder):
            saved, _ = checkpoint.load_resumable(self._folder)
            self._num_saves = saved.step
            self._restore(saved.files)
        elif earlier := self._under_earlier_key():
            self._guest.memory = unpack_state(checkpoint.load(earlier).files[MEMORY_FILE])
            self._say(f"Continuing from your state in {earlier}.")
        source = file.source(file.test or file.train)
        if not isinstance(source, CallableRef):
            source = CallableRef(call=f"{THIS_PROCESS}:Dataset")
        task = job.task.model_copy(update=stand_in_data({"kind": job.task.kind}, source))
        write_job_file(self._folder, dump_job(job.model_copy(update={"task": task})))
        self._run.start(events.Run(batch=job.batch))
        signature = self._data.terms.signature
        if not signature.inputs:  # The owner has no data.
            signature = signature.model_copy(update={"inputs": describe_data(self._task).inputs})
        self._run.log(events.ModelSignature(**signature.model_dump()))

    @property
    def _identity(self) -> str:
        """A name for this guest's part in a run. It survives the new keys of a later resume."""
        terms, file = self._data.terms, self._data.file
        parts = terms.budget_id, terms.layout, self._name, file.root, file.train
        return hashlib.sha256(repr(parts).encode()).hexdigest() if terms.budget_id else ""

    def _under_earlier_key(self) -> Path | None:
        """Return the newest checkpoint that this guest has in another folder for the same run."""
        found = []
        for run in self._folder.parent.iterdir() if self._identity else ():
            with suppress(OSError, CheckpointError):
                newest = checkpoint.run_checkpoints(run)[:1]
                found += [
                    each for each in newest if read_meta(each)[1].get(GUEST) == self._identity
                ]
        return max(found, key=lambda each: each.stat().st_mtime, default=None)

    def _make_guest(self) -> Guest:
        ledger = self._folder / LEDGER_FILE
        guest = make_guest(
            self._name, self._task, self._has_test, self._trainer, ledger, self._sizes
        )
        if isinstance(guest, PrivateGuest) and guest.records is not None:
            file = guest.records.ledger_file
            self._account = PrivacyAccount.of(
                self._data.file, file.ledger.budget, bool(sent_scores(self._data.job))
            )
            self._account.attach(file, self._folder, self._data.terms.budget_id, self._name)
            self._say(f"So far: {self._account.describe()}")
        return guest

    def _restore(self, files: Mapping[str, Any]) -> None:
        self._guest.memory = unpack_state(files[MEMORY_FILE])

    def _next_request(self, connection: FederationConnection) -> FederationMessage | None:
        return None if isinstance(self._newest, FinalModel) else connection.receive()

    def _answer_all(self, connection: FederationConnection) -> None:
        answer: FederationMessage | None = None
        while (request := self._next_request(connection)) is not None:
            if answer is None or answer.ticket != request.ticket:  # a repeat gets the same bytes
                answer = self._answer(request)
            self._run.log(events.Sent(message=answer.model_dump(), num_bytes=len(answer.payload)))
            connection.send(answer)
            if not isinstance(request, FinalModel):
                self._stop_if_requested()

    def _answer(self, request: FederationMessage) -> FederationMessage:
        guest = self._guest
        guest.scores = {}
        if not isinstance(request, Train | FinalModel):
            return guest.answer(request)
        guest.load_model(request)  # raises Refusal if the payload is invalid
        is_first = self._newest is None
        self._newest = request
        has_begun = request.counted[0] or isinstance(request, FinalModel)
        if has_begun and self._trainer.first_personal and not guest.memory:
            self._say(
                f"{WARNING_PREFIX}Your personal parameters are untrained. If you have trained them "
                f"before, stop and move that run's `checkpoints` to {self._folder}."
            )
        answer = guest.answer(request)
        figures = [
            f"{name} {format_number(value)}" for name, value in shown_metrics(guest.scores).items()
        ]
        if figures:
            self._run.log(events.Scores(member=self._name, metrics=guest.scores))
            self._say(f"On your held-out samples: {', '.join(figures)}")
        if isinstance(request, Train):
            self._say(f"round {request.round}: {self._describe(answer)}")
            if is_first and (names := join_some(self._trainer.changed_buffers(), ", ")):
                self._say(
                    f"{WARNING_PREFIX}Training changes buffers that a federation does not share: "
                    f"{names}. The owner's model and its score lack these changes. Ask the owner "
                    "to use constants or parameters instead."
                )
            if guest.memory:  # save it before the response can count
                self._save()
        elif self._account is not None:
            self._say(f"In the end: {self._account.describe()}")
        return answer

    def _describe(self, answer: FederationMessage) -> str:
        if isinstance(answer, BudgetUsed) and isinstance(self._guest, PrivateGuest):
            return f"skipped. {self._guest.skip_reason}"
        if self._account is not None:
            return self._account.describe()
        return f"loss {format_number(self._guest.loss)}"

    def _save(self) -> Path:
        assert self._newest is not None
        self._num_saves += 1
        files = self._files(self._newest)
        meta: dict[str, Any] = {
            GUEST: self._identity,
            DELIVERED: isinstance(self._newest, FinalModel),
        }
        self._run.save(CheckpointData(self._num_saves, files, meta), is_logged=False)
        if self._run.write_error:
            self._run.await_space()
        if self._run.write_error or (saved := self._run.newest_checkpoint()) is None:
            raise CheckpointError(self._run.write_error)
        return saved / MODEL_FILE

    def _files(self, request: Train | FinalModel) -> dict[str, bytes]:
        self._load_model(request)
        return {
            MODEL_FILE: b"".join(tensor_parts(self._trainer.weights(), {})),
            MEMORY_FILE: pack_state(self._guest.memory),
        }

    def _load_model(self, request: Train | FinalModel) -> None:
        self._guest.load_model(request)
