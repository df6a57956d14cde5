"""A small federation in memory and in simulated time."""

import copy
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control.keys import JoinKey
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import parse_job
from coterie.federation.connection import FederationConnection
from coterie.federation.guest_run import GuestRun
from coterie.federation.local_training import LocalTrainer
from coterie.federation.own_data import OwnData
from coterie.federation.owner import OwnerAgent
from coterie.federation.private_rounds import make_rounds
from coterie.federation.simulated import SimulatedLink, simulated_data
from coterie.federation.terms import describe_terms
from coterie.launch.federate import launch_federation
from coterie.runs.folder.requests import send_request
from coterie.tasks.supervised import Supervised

LR = 0.25


def samples(num=16, seed=0):
    inputs = torch.randn(num, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, inputs[:, :2].argmax(1))


def net():
    return nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))


def accuracy(predictions, targets):
    return (predictions.argmax(1) == targets).double().mean().item()


def small_task(model=net):
    return Supervised("small", model, samples(160), samples(64, 99), metrics={"accuracy": accuracy})


def small_job(federation, **changes):
    task = {"model": f"{__name__}:net", "train": "own:train", "test": "own:test"}
    job = {
        "name": "small",
        "task": {**task, "metrics": {"accuracy": f"{__name__}:accuracy"}},
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": LR}},
        "batch": 16,
        "until": {"rounds": 3},
        "federation": federation,
    }
    return parse_job({**job, **changes})


class SmallFederation:
    def __init__(self, guests=5, data=None, model=net, privacy=None, job=None, **settings):
        trusted = samples(16, 7) if settings.get("rule") == "fltrust" else None
        settings |= {"trusted": "own:trusted"} if trusted else {}
        settings["guests"] = list(data) if data else guests
        job = small_job(settings, privacy=privacy, **(job or {}))
        self.owner = owner = OwnerAgent(job, small_task(model), trusted=trusted)
        self.first_model = copy.deepcopy(owner.trainer.model)
        self.state, self._events = owner.aggregation.first_state(owner.first_values_N), []
        self.rounds = make_rounds(job, owner.aggregation, self.state, self._log)
        self.roster, self.link = (
            self.rounds.roster,
            SimulatedLink(owner, simulated_data(owner, data)),
        )
        self.link.open(None, {})
        self.link.admit(self.roster)

    def _log(self, event):
        self._events.append({"kind": event.kind, **event.fields()})

    def events(self, kind):
        return [event for event in self._events if event["kind"] == kind]

    def change_answers(self, name, change):
        before = self.link.answer_of
        self.link.answer_of = lambda n, r: change(before(n, r)) if n == name else before(n, r)

    def drive(self, waits):
        try:
            while True:
                self.link.wait(self.roster, next(waits), lambda: False)
        except StopIteration as end:
            return end.value

    def play(self, num_rounds=1):
        return [self.drive(self.rounds.try_round()) for _ in range(num_rounds)]

    def values_after(self, num_rounds):
        assert all(self.play(num_rounds))
        return self.state.values_N


def real_federation(job, files, resume=None, start=None):
    """Run a job on loopback in the working directory, with a thread for each guest's data file.

    Return the owner's result, and each guest's folder and screen.
    """
    guests, futures = {}, []
    # Real guests have their own processes. These threads would mix up each other's random numbers.
    generators, train = threading.Lock(), LocalTrainer.train

    def train_alone(*arguments):
        with generators:
            return train(*arguments)

    def take_part(name, event):
        key = JoinKey.read(Path(event["folder"], f"{name}.guest.key"))
        own = guests[name] = SimpleNamespace(folder=Path("guests", name), screen=[])
        try:
            with closing(FederationConnection(event["endpoint"], key, len)) as connection:
                terms = connection.ask_terms()[1]
                data = OwnData(GuestDataFile(**files[name]), terms, terms.job_at(job.root))
                own.screen += describe_terms(terms, data.job, name)
                with generators:
                    run = GuestRun(name, data, ["tests"], own.folder, own.screen.append)
                run.take_part(connection)
        except Exception:
            send_request(Path(event["folder"]), "stop")
            raise

    def show(event):
        if event["kind"] == "run":
            futures.extend(pool.submit(take_part, name, event) for name in files)

    with patch.object(LocalTrainer, "train", train_alone), ThreadPoolExecutor(len(files)) as pool:
        result = (
            start(show=show) if start else launch_federation(job, False, Path("runs"), resume, show)
        )
    for future in futures:
        future.result()
    assert result.exit_code == 0, result.summary
    return result, guests
