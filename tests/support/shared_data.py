"""Builds a job's learner on its own data, and on samples from a source in this process."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import chdir, closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch

import coterie
from coterie.config.job import Job
from coterie.machine.limits.input_workers import WORKERS_VARIABLE
from coterie.tasks.building.kinds import load_task_data
from coterie.tasks.datasets.passes import seeded_rng
from coterie.tasks.sharing.cache import SampleCache
from coterie.tasks.sharing.codec import decode
from coterie.tasks.sharing.loading import loading_with
from coterie.tasks.sharing.receiver import Receiver, is_remote
from coterie.tasks.sharing.source import SampleSource
from coterie.tasks.sharing.storage import StorageLimits
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner


def build(job: Job) -> ModelLearner:
    with chdir(job.root), seeded_rng(job.seed):
        return ModelLearner(setup_from_job(job, "cpu"))


@contextmanager
def receiving(job: Job, limit_bytes: int = 1 << 30) -> Iterator[list[str]]:
    """Act as a remote agent within the block, and yield its warnings."""
    source, warnings = SampleSource(), []
    one_at_a_time = threading.Lock()
    with chdir(job.root), loading_with(source.load):
        load_task_data(job)

    def send(body: bytes) -> bytes:
        with one_at_a_time, seeded_rng(99):  # A real source has generators of its own.
            return source.respond(body)

    cache = SampleCache(send, StorageLimits(limit_bytes))
    # A source that read ahead in this process would disturb the generators of a running step.
    no_workers = mock.patch.dict(os.environ, {WORKERS_VARIABLE: "0"})
    with no_workers, closing(cache), loading_with(Receiver("pi", cache, warnings.append).load):
        yield warnings


def moved(job: Job, folder: Path) -> Job:
    folder.mkdir(exist_ok=True)
    return job.model_copy(update={"root": str(folder)})


def assert_same_training(job: Job, folder: Path, limit_bytes: int = 1 << 30) -> list[str]:
    """Check that an agent in `folder` receives samples and trains as the owner does."""

    def train(learner: ModelLearner) -> object:
        learner.random_state.seed(0, "pi")
        for epoch in range(2):
            for start in (0, 8):
                learner.step(learner.sample_order.indices(epoch, [(start, start + 8)]))
        learner.random_state.release()
        with seeded_rng(1):
            return learner.score(), learner.ready()

    expected = train(local := build(job))
    with receiving(job, limit_bytes) as warnings:
        remote = build(moved(job, folder))
        assert is_remote(remote.task)
        assert train(remote) == expected
    torch.testing.assert_close(remote.weights(), local.weights(), rtol=0, atol=0)
    return warnings


class Link:
    """A source and a cache, with the requests and responses between them."""

    def __init__(self, limit_bytes: int = 1 << 30, keeps_samples: bool = False) -> None:
        self.source, self.requests, self.responses = SampleSource(), [], []
        self.cache = SampleCache(self.send, StorageLimits(limit_bytes, None, keeps_samples))
        self.receiver = Receiver("pi", self.cache, pytest.fail)
        self.before_response = lambda request: None

    @property
    def sample_bytes(self) -> int:
        """The bytes of samples that have crossed the link."""
        return sum(len(decode(response).get("samples", b"")) for response in self.responses)

    def send(self, body: bytes) -> bytes:
        if "indices" in (request := decode(body)):
            self.requests.append(request["indices"].tolist())
            self.before_response(request)
        self.responses.append(response := self.source.respond(body))
        return response

    def share(self, samples, own=lambda: Path("missing.npy").read_bytes()):
        with loading_with(self.source.load):
            coterie.shared_dataset("data", lambda: samples)
        with loading_with(self.receiver.load):
            return coterie.shared_dataset("data", own)

    def close(self) -> None:
        self.cache.close()
