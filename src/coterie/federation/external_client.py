"""Local training for another framework's server, which exchanges whole models as arrays."""

from __future__ import annotations

import functools
import math
import warnings
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from numpy.typing import NDArray

from coterie.config.data_names import listed
from coterie.config.fields import CallableRef
from coterie.config.job import Job, parse_job, read_job_values
from coterie.config.language_model import LanguageModelSpec
from coterie.config.overrides import with_overrides
from coterie.config.privacy import MAX_SECURE_GUESTS
from coterie.config.support import unsupported
from coterie.errors import JobError, NonFiniteError
from coterie.federation.local_training import LocalTrainer
from coterie.federation.privacy_account import PrivacyAccount, data_labels
from coterie.federation.terms import shares_scores
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.log.event_text import join_some, printable
from coterie.serving.inputs.raw_tables import federated_task
from coterie.sync.privacy.accountant import Budget
from coterie.sync.privacy.ledger import LEDGER_FILE
from coterie.tasks.datasets.passes import as_map_style
from coterie.training.record_privacy import RecordPrivacy, batch_dependence_warning

Array = NDArray[Any]
_SERVER_KEYS = ("strategy", "agents", "engine", "baselines", "drill")


class ModelMismatch(JobError):
    """The server has sent a model that differs from the job's."""


class ExternalClient:
    """Trains and evaluates a job's task on the arrays of a `state_dict`.

    Arrays are identified by name, or by their position from 0. Between rounds the client keeps only
    its privacy ledger, in a folder next to the job file.
    """

    def __init__(self, path: Path) -> None:
        self._job = job = _client_job(path)
        self._task = federated_task(job)
        self._trainer = LocalTrainer(job, self._task)
        self._settings = self._trainer.settings
        model = self._trainer.model
        if job.privacy and (text := batch_dependence_warning(self._task, model, job.batch)):
            warnings.warn(text, stacklevel=2)
        self._ledger_folder = path.resolve().with_name(f"{job.name}-ledger")
        self.first_arrays = [values.numpy() for values in self._trainer.weights().values()]
        self.num_train = self._task.num_train
        self.num_test = len(as_map_style("test", self._task.args["test"]))

    def train(
        self, arrays: Mapping[str, Array], proximal_mu: float | None = None
    ) -> tuple[dict[str, Array], dict[str, float]]:
        """Train for one round, and return the new arrays and the metrics that may be sent."""
        trainer = self._trainer
        names = self._load(arrays)
        proximal = {"algorithm": "fedprox", "proximal_mu": proximal_mu} if proximal_mu else {}
        trainer.settings = self._settings.model_copy(update=proximal)
        values_N = trainer.values.read()
        seed = zlib.crc32(values_N.numpy().data)  # not every server numbers its rounds
        update_N, loss = trainer.train(values_N, self._gradients(seed))
        if not update_N.isfinite().all():  # the server may average it unchecked
            raise NonFiniteError("The update is not finite. Lower the learning rate.")
        weights = trainer.weights()
        figures = {"train_loss": loss} if loss is not None and shares_scores(self._job) else {}
        return {key: weights[name].numpy() for key, name in names.items()}, figures

    def evaluate(self, arrays: Mapping[str, Array]) -> dict[str, float]:
        """Return the metrics on the test data, or none if they must not be sent."""
        self._load(arrays)
        return self._task.score(self._trainer.model) if shares_scores(self._job) else {}

    def _gradients(self, seed: int) -> Iterator[object]:
        job = self._job
        if job.privacy is None:
            yield from self._trainer.gradients(self._task, seed)
            return
        num_steps = self._settings.num_steps(self.num_train, job.batch)
        planned = num_steps * math.ceil(job.until.get("rounds", 1))
        self._ledger_folder.mkdir(exist_ok=True)
        with exclusive_use(self._ledger_folder):  # a node may serve several runs at once
            path = self._ledger_folder / LEDGER_FILE
            private = RecordPrivacy(job.privacy, self._task, job.batch, planned, path)
            # The client writes its own job file, so no server can renew its budget.
            account = PrivacyAccount(self._data_labels, Budget(math.inf, job.privacy.delta))
            account.attach(private.ledger_file, self._ledger_folder, job.name)
            yield from private.gradients(self._trainer.model, num_steps)

    @functools.cached_property
    def _data_labels(self) -> set[str]:
        root = self._job.root
        train = getattr(self._job.task, "train", ())
        if isinstance(train, CallableRef):
            return data_labels(train, root)
        return {label for name in listed(train) for label in data_labels(Path(root, name), root)}

    def _load(self, arrays: Mapping[str, Array]) -> dict[str, str]:
        """Load the arrays into the model, and return the model's own name for each key."""
        own = self._trainer.model.state_dict()
        names = {name: name for name in arrays}
        if names.keys() != own.keys():
            names = {str(number): name for number, name in enumerate(own)}
        if names.keys() != arrays.keys():
            raise _mismatch(join_some(list(own), ", "), printable(join_some(list(arrays), ", ")))
        for key, name in names.items():
            if arrays[key].shape != own[name].shape:
                raise _mismatch(
                    f"{name} of shape {tuple(own[name].shape)}", f"the shape {arrays[key].shape}"
                )
        self._trainer.model.load_state_dict({n: torch.tensor(arrays[k]) for k, n in names.items()})
        return names


def _mismatch(expected: str, found: object) -> ModelMismatch:
    return ModelMismatch(
        f"The server sent {found}, but this client expects {expected}. Set `task.model` to the "
        "server's model."
    )


def _client_job(path: Path) -> Job:
    """Read a job file as a client's job. The server decides who takes part, and for how long."""
    values = {key: v for key, v in read_job_values(path).items() if key not in _SERVER_KEYS}
    until = values.get("until")
    if not (isinstance(until, dict) and "rounds" in until):  # a privacy budget needs the rounds
        values["until"] = {"minutes": 1}
    values["root"] = str((path.parent / str(values.get("root") or ".")).resolve())
    # Enough guests that secure aggregation is refused below, for the right reason.
    job = parse_job(with_overrides(values, [f"federation.guests={MAX_SECURE_GUESTS}"]), str(path))
    assert job.federation is not None
    if job.federation.scored_by == "guests" or isinstance(job.task, LanguageModelSpec):
        raise JobError(f"{path}: A Flower client needs a supervised task with its own data.")
    if job.privacy is not None and job.privacy.hides_updates:
        raise JobError(f"{path}: {unsupported('flower/privacy')}")
    if job.federation.personal or job.federation.algorithm not in ("fedavg", "fedprox"):
        raise JobError(f"{path}: {unsupported('flower/algorithm')}")
    if job.scheduler is not None or job.federation.download != "fp32":
        raise JobError(f"{path}: {unsupported('flower/server')}")
    return job
