"""The generation engine for a split model, which keeps several batches in flight.

Only this engine knows the tokens of each response. When a pipeline is lost, its responses continue
on the next one, which reads each prompt together with the text that has been generated so far.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from dataclasses import replace
from queue import Empty, SimpleQueue
from typing import Any

from coterie.cluster.workers.remote_agent import RemoteAgent
from coterie.errors import Unavailable
from coterie.llm.generation.base_engine import (
    BaseEngine,
    Response,
    StepOutputs,
    as_failure,
    checked,
)
from coterie.llm.generation.engine_thread import STOPPED
from coterie.llm.generation.request import Draft, GenerationError, Limits
from coterie.llm.generation.scheduler import Batch, Scheduler, Sequence
from coterie.llm.generation.speculation.speculator import Speculation, Speculator
from coterie.serving.stages.generation_pipeline import GenerationPipeline, Pass, Results
from coterie.split.generation.wire import Json, write_sampling, write_scoring

POLL_S = 0.02  # A step returns after this time, so that its caller can add and cancel requests.
MAX_LOSSES = 4  # without a new token, because the request itself may be what ends the agents
TOO_MANY_LOSSES = (
    f"Agents stopped {MAX_LOSSES} times while they were computing this request. Try a shorter "
    "prompt, or give the agents more memory."
)

_LOGGER = logging.getLogger("coterie.serving")


class _Replica:
    """A pipeline, and the scheduler that knows the state of its caches."""

    def __init__(
        self, pipeline: GenerationPipeline, max_running: int, speculator: Speculator
    ) -> None:
        self.pipeline = pipeline
        self.speculator = speculator
        self.scheduler = Scheduler(
            pipeline.cache_tokens,
            max_running,
            pipeline.batch_tokens,
            budgets=pipeline.budgets,
        )
        self.num_sent = self.num_in_flight = 0

    @property
    def sequences(self) -> list[Sequence]:
        return [*self.scheduler.running, *self.scheduler.waiting]

    def cost(self, sequence: Sequence) -> float:
        """Return the load with another sequence, discounted if its prompt is partly cached."""
        cached = self.scheduler.longest_prefix(sequence)[1] / len(sequence.tokens)
        return (len(self.sequences) + 1 - cached / 2) / self.pipeline.share

    def next_batch(self, responses: Mapping[int, Response]) -> Speculation | None:
        """Return a batch if a stage is free. The sequences are spread so that all stages work."""
        num_stages = len(self.pipeline.agents)
        if self.num_in_flight >= num_stages:
            return None
        batch = self.scheduler.schedule(num_stages)
        work = self.speculator.extend(batch, self.scheduler, responses)
        self.scheduler.advance(work.batch)
        return work if batch.chunks else None


class StagedEngine(BaseEngine):
    """Generates on pipelines of agents.

    Another thread may assign its public attributes at any time.
    """

    def __init__(
        self, tokenizer: Any, end_tokens: Collection[int], limits: Limits, max_running: int
    ) -> None:
        super().__init__(tokenizer, end_tokens, max_running)
        self.limits = limits
        self.speculator = Speculator(limits.vocabulary_size)  # Each new pipeline gets a copy.
        self.pipelines: tuple[GenerationPipeline, ...] = ()
        self.is_draining = False  # New requests wait while the others finish.
        self.failure: Exception | None = None  # why there will be no more pipelines
        self.is_ending: Callable[[], bool] = lambda: False  # If so, nothing waits for agents.
        self._begun: set[int] = set()
        self._replicas: dict[GenerationPipeline, _Replica] = {}
        self._placed: dict[int, _Replica] = {}  # by request id
        self._num_losses: Counter[int] = Counter()
        self._too_long: set[int] = set()  # the requests that have been reported as waiting
        self._done: SimpleQueue[tuple[_Replica, Speculation, Future[Results]]] = SimpleQueue()

    @property
    def has_begun_responses(self) -> bool:
        """Whether any open request has been given to a pipeline."""
        return bool(self._begun)

    @property
    def is_ready(self) -> bool:
        """Whether a pipeline can compute. One that is loading newer weights still counts."""
        working = (not (each.is_broken or each.is_frozen) for each in self.pipelines)
        return not self.outage and any(working)

    def is_using(self, agent: RemoteAgent) -> bool:
        """Return whether an open request is on a pipeline with this agent."""
        return any(agent in replica.pipeline.agents for replica in [*self._placed.values()])

    def step(self) -> StepOutputs:
        """Fill the pipelines, and return the outputs of the next batch if it arrives soon."""
        if self.failure is not None:
            return [self._fail(key, self.failure) for key in list(self._responses)]
        outputs = self._follow_pipelines()
        if self.is_ending():
            for key in self._responses.keys() - self._placed.keys():
                self.cancel(key)
                outputs.append((key, Unavailable(STOPPED)))
        self._send_batches()
        try:
            replica, work, future = self._done.get(timeout=POLL_S)
        except Empty:
            return outputs
        replica.num_in_flight -= 1
        if self._replicas.get(replica.pipeline) is not replica or not replica.pipeline.is_usable:
            return outputs
        try:
            results = future.result()
        except Exception as error:  # The caches may be half written.
            failed = [self._fail(each.id, error) for each in list(replica.scheduler.running)]
            self._drop(replica)
            return [*outputs, *failed]
        work.finish()
        return outputs + self._read_results(work.batch, results)

    def reset(self) -> None:
        """Drop all requests and caches."""
        self._responses, self._replicas, self._placed, self._begun = {}, {}, {}, set()
        self._num_losses.clear()
        self.speculator.clear()

    def _enqueue(self, sequence: Sequence) -> None:
        """Give a sequence to the best replica. Without one, the next step tries again."""
        staying = [r for p, r in self._replicas.items() if not any(a.is_leaving for a in p.agents)]
        if (self.is_draining and sequence.id not in self._begun) or not staying:
            return
        num_tokens = len(sequence.tokens)
        if able := [r for r in staying if num_tokens <= r.pipeline.cache_tokens]:
            self._begun.add(sequence.id)
            sequence.num_computed = 0
            sequence.capacity = 0
            sequence.draft = ()
            able = [each for each in able if not each.pipeline.is_frozen] or able
            self._placed[sequence.id] = min(able, key=lambda each: each.cost(sequence))
            self._placed[sequence.id].scheduler.add(sequence)
        elif sequence.id not in self._too_long:
            self._too_long.add(sequence.id)
            _LOGGER.warning(
                "A response has reached %d tokens, but the remaining agents can cache only %d. It "
                "continues when an agent returns or joins.",
                *(num_tokens, max(each.cache_tokens for each in self._replicas)),
            )

    def _remove(self, sequence: Sequence) -> None:
        self._num_losses.pop(sequence.id, None)
        self._begun.discard(sequence.id)
        self._too_long.discard(sequence.id)
        if (replica := self._placed.pop(sequence.id, None)) is not None:
            replica.scheduler.remove(sequence)

    def _follow_pipelines(self) -> StepOutputs:
        """Move the sequences of lost pipelines to the present ones."""
        usable = [each for each in self.pipelines if each.is_usable]
        for replica in [r for r in self._replicas.values() if r.pipeline not in usable]:
            if replica.pipeline.is_broken:
                self._num_losses.update(each.id for each in replica.scheduler.running)
            self._drop(replica)
        for pipeline in usable:
            if pipeline not in self._replicas:
                speculator = replace(self.speculator)
                self._replicas[pipeline] = _Replica(pipeline, self.max_running, speculator)
        hopeless = [key for key, num in self._num_losses.items() if num >= MAX_LOSSES]
        outputs: StepOutputs = [
            self._fail(key, GenerationError(TOO_MANY_LOSSES)) for key in hopeless
        ]
        for key, response in self._responses.items():
            if key not in self._placed:
                self._enqueue(response.sequence)
        return outputs

    def _drop(self, replica: _Replica) -> None:
        del self._replicas[replica.pipeline]
        for sequence in replica.sequences:
            del self._placed[sequence.id]

    def _send_batches(self) -> None:
        for replica in self._replicas.values():
            while (work := replica.next_batch(self._responses)) is not None:
                self._send(replica, work)

    def _send(self, replica: _Replica, work: Speculation) -> None:
        samplings: list[Json] = []
        for chunk in work.batch.chunks:
            each = self._responses[chunk.id]
            samplings += (write_scoring(each.request, target) for target in chunk.targets)
            if chunk.needs_logits:
                samplings.append(write_sampling(each.draw, work.drafts.get(chunk.id, Draft())))
        future = replica.pipeline.submit(Pass(replica.num_sent, work.batch, samplings))
        future.add_done_callback(lambda done: self._done.put((replica, work, done)))
        replica.num_sent += 1
        replica.num_in_flight += 1

    def _read_results(self, batch: Batch, results: Results) -> StepOutputs:
        outputs: StepOutputs = []
        for chunk, rows in zip(batch.chunks, results, strict=True):
            if (response := self._responses.get(chunk.id)) is None:
                continue
            with self._ending_on_error(chunk.id, outputs):
                scores = map(checked, rows[: len(chunk.targets)])
                response.scores.update(enumerate(scores, chunk.start + 1))
                # A sequence that was preempted in flight can be sampled twice at one position.
                if chunk.needs_logits and len(response.sequence.tokens) == chunk.known_end:
                    self._num_losses.pop(chunk.id, None)
                    outputs += self._accept(chunk, rows[len(chunk.targets) :])
            self._withdraw_if_too_long(response.sequence)
        return outputs

    def _withdraw_if_too_long(self, sequence: Sequence) -> None:
        """Pause a response that was admitted before a loss made the caches smaller."""
        replica = self._placed.get(sequence.id)
        if replica is not None and len(sequence.tokens) > replica.pipeline.cache_tokens:
            del self._placed[sequence.id]
            replica.scheduler.remove(sequence, keeps_cache=False)

    def _fail(self, request_id: int, cause: Exception) -> tuple[int, GenerationError]:
        self.cancel(request_id)
        return request_id, as_failure(cause)
