"""Connects an agent that may lack the data to the run's data source."""

from __future__ import annotations

import functools
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import chain, islice
from typing import Any

from coterie.cluster.transport.control.channel import ControlClient
from coterie.cluster.transport.control.messages import (
    Block,
    DataWarning,
    Evaluate,
    ProbeSteps,
    RoundReport,
    StepProfile,
    Stop,
)
from coterie.cluster.transport.control.timed_messages import KeepChunks, QueuedLease, QueueProgress
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.source_pipe import SAMPLES_SERVICE
from coterie.config.job import Job
from coterie.errors import Aborted, JobError, quoted
from coterie.leases import Lease, count_positions
from coterie.machine.compute.memory_limit import own_limit_bytes
from coterie.machine.limits.resources import memory_available_bytes
from coterie.rounds.agents.group.recovery import Stopped
from coterie.rounds.agents.kept_chunks import ChunkWatch
from coterie.rounds.agents.runtime import effects
from coterie.tasks.sharing.cache import REQUEST_BYTES, RemoteBatch, SampleCache
from coterie.tasks.sharing.datasets import RemoteSamples
from coterie.tasks.sharing.loading import LoadedData, Read, loading_with
from coterie.tasks.sharing.receiver import Receiver, locate_batch, locate_test
from coterie.tasks.sharing.storage import StorageLimits
from coterie.training.learner import ModelLearner

Execute = Callable[[Any], Any]
DEFAULT_CACHE_BYTES = 1 << 30
DEFAULT_MEMORY_FRACTION = 0.1
DEFAULT_SPILL_BYTES = 32 << 20  # The system's page cache keeps the rest in memory while it is free.
NUM_KEPT_BLOCKS = 4  # more than the coordinator issues in advance
PLANNED_BATCH = 128  # samples of a chunk, which may be much larger than a request should be
MIN_PLANNED_SAMPLES, MAX_PLANNED_SAMPLES = 1 << 15, 1 << 20  # Each block renews the plan.
NEGLIGIBLE_FRACTION = 0.1  # of the time in which a sample is trained
NUM_SPREAD = 64  # indices that estimate how often a task reads each of its datasets


@contextmanager
def data_access(
    job: Mapping[str, Any],
    name: str,
    client: ControlClient,
    connect: Callable[[], FetchClient],
    execute: Execute,
    may_read: bool = True,
) -> Iterator[Execute]:
    """Let a remote agent receive data if the job allows it, and yield the executor to use."""
    if not job.get("share_data"):
        with loading_with(_read_or_explain if may_read else lambda key, read: _refuse_read()):
            yield execute
        return
    limits = _limits(job.get("data_cache"), bool(job.get("keep_samples")))
    feed = DataFeed(limits, name, client, connect, execute)

    def load(key: str, read: Read) -> LoadedData:
        return feed.receiver.load(key, read if may_read else _refuse_read)

    with closing(feed), loading_with(load):
        yield feed.execute


@contextmanager
def rank_data_access(
    job: Job, name: str, connect: Callable[[], FetchClient], warn: Callable[[str], None]
) -> Iterator[None]:
    """Let a real rank on another machine receive data if the job allows it."""
    connection_of = functools.cache(lambda pid: connect())  # A forked process needs its own.

    def send(body: bytes) -> bytes:
        return connection_of(os.getpid()).request(SAMPLES_SERVICE, body).result()

    cache = SampleCache(send, _limits(job.data_cache, job.keep_samples))
    load = Receiver(name, cache, warn).load if job.share_data else _read_or_explain
    with closing(cache), loading_with(load):
        yield


def _limits(cache_bytes: int | None, keeps_samples: bool) -> StorageLimits:
    if cache_bytes:
        return StorageLimits(cache_bytes, keeps_samples=keeps_samples)
    memory_bytes = own_limit_bytes() or memory_available_bytes()
    default_bytes = min(DEFAULT_CACHE_BYTES, int(DEFAULT_MEMORY_FRACTION * memory_bytes))
    return StorageLimits(default_bytes, DEFAULT_SPILL_BYTES, keeps_samples)


def _refuse_read() -> LoadedData:
    raise JobError("This agent reads data only below its --root.")


def _read_or_explain(key: str, read: Read) -> LoadedData:
    try:
        return read()
    except (JobError, FileNotFoundError) as error:
        kind = type(error) if isinstance(error, JobError) else JobError
        raise kind(
            f"{quoted(error).rstrip('.')}. If this machine lacks the data, start the run with "
            "--share-data."
        ) from error.__cause__


class DataFeed:
    """Prefetches an agent's leases, and reports their cost separately from its own speed."""

    def __init__(
        self,
        limits: StorageLimits,
        name: str,
        client: ControlClient,
        connect: Callable[[], FetchClient],
        execute: Execute,
    ) -> None:
        self._name = name
        self._client = client
        self._connect = connect
        self._execute = execute
        self._connections = {os.getpid(): connect()}  # A forked process needs its own.
        self._cache = SampleCache(self._send, limits, self._check_stop)
        self.receiver = Receiver(name, self._cache, lambda t: client.send(DataWarning(text=t)))
        self._learner: ModelLearner | None = None
        self._spread: list[RemoteBatch] = []
        self._blocks: deque[Block] = deque(maxlen=NUM_KEPT_BLOCKS)
        self._queued: list[QueuedLease] = []
        self._finished = "", 0  # a queue, and how many of its leases are trained
        self._watch: ChunkWatch | None = None
        self._stop: Stop | None = None
        self._reported_wait_s = 0.0
        self._negligible_s = 0.0  # for the transfer of a sample
        self._is_loading = False  # whether the source is still reading its data
        client.inbox.observe = self._observe

    def close(self) -> None:
        """Disconnect from the source."""
        if self._watch is not None:
            self._watch.close()
        if self._learner is not None:
            self._learner.inputs.await_samples = None
        self._cache.close()
        self._connections[os.getpid()].close()

    def execute(self, effect: effects.Effect) -> Any:
        """Carry out an effect, on a clock that stands still while the agent waits for samples."""
        match effect:
            case effects.Now():
                return self._execute(effect) - self._cache.waited_s
            case effects.StreamGradient():
                before_s = self._cache.waited_s
                value, is_complete, seconds = self._execute(effect)
                return value, is_complete, max(0.0, seconds - self._cache.waited_s + before_s)
            case effects.PrefetchLeases(learner):
                return self._start(learner)
            case effects.SendMessage(QueueProgress() as progress):
                self._finished = progress.queue, progress.num_finished
            case effects.AwaitSamples(indices):
                return self._await(indices)
            case effects.SendMessage(StepProfile() | RoundReport() as message) if self._spread:
                cost_s = self._cost_s(should_probe=isinstance(message, StepProfile))
                fields = {"data_s": cost_s, "keeps_samples": self._can_keep()}
                if isinstance(message, RoundReport):
                    fields |= self._split_waits(message.input_s)
                elif self._learner is not None:
                    test = getattr(self._learner.task, "test", None)
                    fields["receives_test"] = isinstance(test, RemoteSamples)
                effect = effects.SendMessage(message.model_copy(update=fields))
        return self._execute(effect)

    def _start(self, learner: ModelLearner) -> None:
        self._learner, num = learner, learner.task.num_train
        self._spread = self._locate([num * at // NUM_SPREAD for at in range(NUM_SPREAD)])
        # If a step waited for workers that wait for the link, it would count as a slow step.
        learner.inputs.await_samples = self._wait

    def _cost_s(self, should_probe: bool) -> float:
        for store, _ in self._spread if should_probe else ():
            self._cache.probe(store, self._negligible_s)
        return sum(store.cost_s * len(indices) for store, indices in self._spread) / NUM_SPREAD

    def _split_waits(self, input_s: float) -> dict[str, float]:
        """Separate the waits for the link from other input, since the agent's clock omits them."""
        transfer_s = self._cache.waited_s - self._reported_wait_s
        self._reported_wait_s = self._cache.waited_s
        transfer_s = min(input_s, transfer_s)  # Probes and evaluations also wait for samples.
        return {"input_s": input_s - transfer_s, "transfer_s": transfer_s}

    def _can_keep(self) -> bool:
        stores = [store for store, _ in self._spread]
        if any(store.varies or not store.is_reused for store in stores):
            return False
        watch = self._watch
        has_all = watch is not None and bool(watch.wanted) and not any(watch.missing())
        return has_all or all(self._cache.storage.has_room(each, REQUEST_BYTES) for each in stores)

    def _holds(self, indices: Sequence[int]) -> bool:
        return all(self._cache.holds(*batch) for batch in self._locate(indices))

    def _locate(self, indices: Sequence[int]) -> list[RemoteBatch]:
        assert self._learner is not None
        return [(each.store, rows) for each, rows in locate_batch(self._learner.task, indices)]

    def _observe(self, message: object) -> None:
        """Prefetch samples once they are assigned to this agent, and remember a Stop message."""
        if isinstance(message, Stop):
            self._stop = message
        elif isinstance(message, ProbeSteps):
            self._negligible_s = NEGLIGIBLE_FRACTION * message.like_sample_s
        elif isinstance(message, Evaluate) and self._learner and not self._learner.setup.user_loop:
            located = locate_test(self._learner.task, message.bounds.get(self._name, ()))
            self._cache.plan(((each.store, rows) for each, rows in located), is_next=True)
        elif isinstance(message, QueuedLease | KeepChunks) and self._learner:
            self._follow_queue(self._learner, message)
        elif isinstance(message, Block) and self._learner and not self._learner.setup.user_loop:
            self._blocks.append(message)
            if self._name in message.chunks:
                self._keep_chunks(self._learner, message)
            elif self._name in message.shares:
                had_chunks = bool(self._watch and self._watch.wanted)
                self._cache.plan(self._leased_batches(self._learner, message), replaces=had_chunks)
                if self._watch is not None:
                    self._watch.wanted = ()

    def _keep_chunks(self, learner: ModelLearner, block: Block) -> None:
        """Fetch the leased samples that are missing, and then the rest of this agent's chunks."""
        assert block.anchor_epoch is not None
        self._watch_chunks(learner, block.anchor_epoch, block.chunks[self._name])
        blocks = [each for each in self._blocks if each.term == block.term]
        leased = (batch for each in blocks for batch in self._leased_batches(learner, each))
        num = min(MAX_PLANNED_SAMPLES, max(MIN_PLANNED_SAMPLES, 2 * count_positions(block.spans)))
        self._cache.plan(chain(leased, self._missing_chunks(num)), replaces=True)

    def _watch_chunks(
        self, learner: ModelLearner, anchor_epoch: int, chunks: tuple[int, ...]
    ) -> None:
        if self._watch is not None and self._watch.anchor_epoch != anchor_epoch:
            self._watch.close()  # The run has returned to a state before its anchor epoch.
            self._watch = None
        if self._watch is None:
            order = learner.sample_order
            self._watch = ChunkWatch(order, anchor_epoch, self._holds, self._client.send)
        self._watch.wanted = chunks

    def _missing_chunks(self, num: int) -> Iterator[RemoteBatch]:
        """Yield `num` samples of the missing chunks, to keep the link busy for a while."""
        assert self._watch is not None
        indices = list(islice(chain.from_iterable(own for _, own in self._watch.missing()), num))
        for start in range(0, len(indices), PLANNED_BATCH):
            yield from self._locate(indices[start : start + PLANNED_BATCH])

    def _leased_batches(self, learner: ModelLearner, block: Block) -> Iterator[RemoteBatch]:
        order = learner.sample_order
        for lease in (leases[self._name] for leases in block.rounds if self._name in leases):
            for indices in order.batches(block.data_epoch, lease):
                yield from self._locate(indices)

    def _follow_queue(self, learner: ModelLearner, order: QueuedLease | KeepChunks) -> None:
        """Fetch the queued samples that are missing, and then the rest of this agent's chunks."""
        if isinstance(order, KeepChunks):
            self._watch_chunks(learner, order.anchor_epoch, order.chunks)
            queued = (batch for each in self._queued for batch in self._queued_batches(each))
            missing = self._missing_chunks(MIN_PLANNED_SAMPLES)
            self._cache.plan(chain(queued, missing), replaces=True)
            return
        queue, num_finished = self._finished
        first = num_finished if queue == order.queue else 0
        earlier = [e for e in self._queued if e.queue == order.queue and e.number >= first]
        self._queued = [*earlier, order]
        self._cache.plan(self._queued_batches(order))

    def _queued_batches(self, lease: QueuedLease) -> Iterator[RemoteBatch]:
        assert self._learner is not None
        own = Lease(lease.spans, lease.batch, anchor_epoch=lease.anchor_epoch)
        for indices in self._learner.sample_order.batches(lease.data_epoch, own):
            yield from self._locate(indices)

    def _await(self, indices: Sequence[int]) -> None:
        def check() -> None:
            if self._client.inbox.has_urgent():
                raise Aborted("a new membership was announced")

        self._client.computing_since_s = time.monotonic()  # The source's dataset may hang.
        before_s = self._cache.waited_s
        try:
            self._wait(indices, check)
        finally:
            assert self._learner is not None
            self._learner.inputs.waited_s += self._cache.waited_s - before_s
            self._client.computing_since_s = None

    def _wait(self, indices: Sequence[int], check: Callable[[], None] = lambda: None) -> None:
        for store, rows in self._locate(indices):
            self._cache.wait(store, rows, check)

    def _check_stop(self) -> None:
        is_connected = self._client.is_connected
        if self._stop is not None and (self._stop.at_once or not is_connected):
            raise Stopped(self._stop)
        now_s = time.monotonic()
        # An agent that waits for a restarting source or coordinator is not stuck.
        if (self._is_loading or not is_connected) and self._client.computing_since_s is not None:
            self._client.computing_since_s = now_s

    def _send(self, body: bytes) -> bytes:
        if os.getpid() not in self._connections:
            self._connections[os.getpid()] = self._connect()
        response = self._connections[os.getpid()].request(SAMPLES_SERVICE, body).result()
        self._is_loading = not response
        return response
