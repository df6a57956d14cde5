"""Prepares the steps of a model that trains on its own responses, a few steps ahead.

Each step has the prompts that the epoch's order gives it, whoever generates their responses. The
record of trained samples, checkpoints and replays after a loss therefore work as for stored data.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from abc import abstractmethod
from collections import Counter, deque
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any

from coterie.cluster.workers.concurrency import cancel
from coterie.cluster.workers.connected import RemoteAgent
from coterie.cluster.workers.transfer import in_background
from coterie.config.post_training import CUT_OFF
from coterie.llm.models.seeds import named_seed
from coterie.llm.post_training.episodes import Episode
from coterie.llm.post_training.prompts import Prompt
from coterie.llm.post_training.samples import Sample
from coterie.llm.post_training.user_functions import Scores
from coterie.runs.log import events
from coterie.split.post_training.generators import Generators, GeneratorSteps, Lease
from coterie.split.post_training.online_task import OnlineTask
from coterie.split.post_training.remote_generator import RemoteGenerator
from coterie.split.post_training.role_assignments import POLL_S, RoleAssignments
from coterie.split.training.feed import Feed, FeedContext, Interrupted
from coterie.split.training.learner import SplitLearner

MAX_SHOWN_CHARS = 300
NUM_SHOWN = 2  # held-out responses of each evaluation

Groups = Sequence[Sequence[Episode]]


@dataclass(frozen=True)
class Judged:
    """The training samples that were made from generated responses, and their rewards in GRPO."""

    samples: Sequence[Sample]
    scores: Scores | None = None


@dataclass
class _Upcoming:
    indices: Sequence[int]
    leases: Sequence[Lease]
    judged: asyncio.Task[Judged] = field(init=False)


class OnlineFeed(Feed):
    """Generates responses on the agents. A subclass turns them into samples and metrics."""

    evaluates_start = True

    def __init__(self, task: OnlineTask, context: FeedContext) -> None:
        self.task = task
        self.context = context
        self.evaluate_every = task.settings.evaluate_every
        self.assignments = RoleAssignments(task.online_work, context.workers, context.log)
        self.narrow = lambda machines: self.assignments.plan(machines).for_learner(machines)
        self.num_steps = 0  # that the learner has taken
        steps = GeneratorSteps(self._provide, self._respond)
        self._generators = Generators(context, self.assignments, steps, task.job.exact)
        self._running: list[asyncio.Future[Any]] = []
        self._upcoming = deque[_Upcoming]()
        self._batches: Iterator[Sequence[int]] = iter(())
        self._warned: set[str] = set()

    @abstractmethod
    async def judge(self, groups: Groups, num_steps: int) -> Judged:
        """Turn the responses of one step into training samples, after `num_steps` steps."""

    @abstractmethod
    async def measure(
        self, learner: SplitLearner, episodes: Sequence[Episode]
    ) -> tuple[dict[str, float], Sequence[float | None]]:
        """Return the metrics of the responses to the held-out prompts, and any rewards."""

    async def check(self, learner: SplitLearner, groups: Groups, judged: Judged) -> None:
        """Warn about the responses of a step before the learner trains on them."""
        if all(each.is_cut_off for group in groups for each in group):
            effect = (
                "" if any(each.weight for each in judged.samples) else ", so none is trained on"
            )
            self.warn_once(
                "cut off",
                f"All responses of step {self.num_steps + 1} were cut off before they ended"
                f"{effect}. If they are meant to be longer, raise --max-new-tokens or "
                "--max-length.",
            )

    async def add_reference(
        self, learner: SplitLearner, samples: Sequence[Sample], event: events.Responses
    ) -> Sequence[Sample]:
        """Add the reference's log-probabilities if the loss needs them, and record the KL."""
        return samples

    def warn_once(self, topic: str, text: str) -> None:
        """Log a warning, unless the run has already warned about its topic."""
        if topic not in self._warned:
            self._warned.add(topic)
            self.context.log(events.RunWarning(text=text))

    def keep_running(self, work: Awaitable[object]) -> None:
        """Do something in the background. If it fails, so does the run."""
        self._running.append(asyncio.ensure_future(work))

    async def prepare(self) -> None:
        await self.context.workers.measure()
        self.keep_running(self._generators.run())

    async def begin(
        self, learner: SplitLearner, num_steps: int, batches: Iterator[Sequence[int]]
    ) -> None:
        self.num_steps = num_steps
        self._batches = batches
        await self._publish(learner)

    async def samples(self, learner: SplitLearner, indices: Sequence[int]) -> Sequence[Sample]:
        step = self._upcoming[0]
        began_s = time.monotonic()
        assert [*step.indices] == [*indices], "the prompts were generated in another order"
        judged = await self._wait(asyncio.shield(step.judged), step.leases)
        groups = [lease.result.result() for lease in step.leases]
        event = self._describe(step, judged, time.monotonic() - began_s)
        await self.check(learner, groups, judged)
        self._upcoming.popleft()
        self._generators.begin_learning()
        samples = await self.add_reference(learner, judged.samples, event)
        self.context.log(event)
        return samples

    async def end_step(self, learner: SplitLearner) -> None:
        self.num_steps += 1
        await self._publish(learner)

    async def evaluate(self, learner: SplitLearner) -> dict[str, float]:
        prompts = self.task.data.records.validation
        size = self.task.settings.group_size
        parts = (prompts[start : start + size] for start in range(0, len(prompts), size))
        leases = [Lease(partial(_greedy, each), self.num_steps, self.num_steps) for each in parts]
        self._generators.leases[:0] = leases
        episodes = [e for group in await self._wait(_results(leases), leases) for e in group]
        metrics, rewards = await self._wait(self.measure(learner, episodes), leases)
        for number, episode in enumerate(episodes[:NUM_SHOWN]):
            shown = events.SampleResponse(
                steps=self.num_steps,
                prompt=episode.prompt.text[-MAX_SHOWN_CHARS:],
                response=_text(episode)[:MAX_SHOWN_CHARS],
                reward=rewards[number] if rewards else None,
            )
            self.context.log(shown)
        return {**metrics, CUT_OFF: statistics.fmean(each.is_cut_off for each in episodes)}

    async def close(self) -> None:
        await cancel([*self._running, *(each.judged for each in self._upcoming)])
        self.task.functions.close()

    async def _publish(self, learner: SplitLearner) -> None:
        """Offer the learner's adapter, and open the prompts of the steps that it may serve."""
        task = self.task
        vector = await learner.run(
            lambda stages, _: stages.read_weights(task.layout, task.job.exact)
        )
        self._generators.publish(self.num_steps, vector)
        while len(self._upcoming) <= task.max_lag:
            due, indices = self.num_steps + len(self._upcoming), next(self._batches)
            leases = [Lease(partial(self._group, due, n), due, due - task.max_lag) for n in indices]
            step = _Upcoming(indices, leases)
            step.judged = asyncio.create_task(self._judge_when_complete(leases))
            self._upcoming.append(step)
            self._generators.leases += leases

    def _group(self, due: int, index: int) -> list[Episode]:
        prompt = self.task.data.records.train[index]
        members = range(self.task.settings.group_size)
        return [Episode(prompt, named_seed(self.task.job.seed, (due, index, n))) for n in members]

    async def _judge_when_complete(self, leases: Sequence[Lease]) -> Judged:
        return await self.judge(await _results(leases), leases[0].due)

    async def _wait[Result](self, work: Awaitable[Result], leases: Sequence[Lease]) -> Result:
        """Wait for work that needs these leases, unless the user or an error stops the run."""
        self._generators.awaited, task = leases, asyncio.ensure_future(work)
        self._generators.changed.set()
        try:
            while not task.done():
                if self.context.is_interrupted():
                    raise Interrupted
                for ended in filter(asyncio.Future.done, self._running):
                    ended.result()
                await asyncio.wait([task], timeout=POLL_S)
            return task.result()
        finally:
            self._generators.awaited = ()
            await cancel([task])

    async def _provide(self, agent: RemoteAgent) -> Mapping[str, Any]:
        task = self.task
        return {
            "source": await task.provide(agent, task.size.whole),
            "shard": asdict(task.size.whole),
            "names": task.layout.names,
            "end_tokens": sorted(task.data.end_tokens),
        }

    async def _respond(self, generator: RemoteGenerator, episodes: Sequence[Episode]) -> None:
        """Alternate between the model's turns and its tools, until all responses have ended."""
        dialogue = self.task.dialogue
        while unfinished := [each for each in episodes if not each.is_finished]:
            await generator.add_turn(unfinished, dialogue)
            if calling := [each for each in unfinished if each.calls]:
                await self._call_tools(calling)

    async def _call_tools(self, episodes: Sequence[Episode]) -> None:
        results, errors = await in_background(partial(self.task.functions.call_tools, episodes))
        for error in errors:
            self.warn_once("tool", f"{error.rstrip('.')}. The model gets errors as results.")
        for episode, own in zip(episodes, results, strict=True):
            self.task.dialogue.add_results(episode, own)

    def _describe(self, step: _Upcoming, judged: Judged, wait_s: float) -> events.Responses:
        episodes = [each for lease in step.leases for each in lease.result.result()]
        lags = [self.num_steps - (each.version or 0) for each in episodes]
        assert max(lags) <= self.task.max_lag
        scores = judged.scores
        return events.Responses(
            steps=self.num_steps + 1,
            reward=scores.mean if scores else None,
            rewards=scores.details if scores else events.OPTIONAL,
            skipped=scores.num_skipped if scores else events.OPTIONAL,
            useful=statistics.fmean(each.has_gradient for each in judged.samples),
            cut_off=statistics.fmean(each.is_cut_off for each in episodes),
            tokens=statistics.fmean(len(each.logprobs) for each in episodes),
            lag=statistics.fmean(lags),
            generators=Counter(lease.generator for lease in step.leases),
            wait_s=wait_s,
        )


def _greedy(prompts: Sequence[Prompt]) -> list[Episode]:
    return [Episode(prompt, seed=None) for prompt in prompts]


async def _results(leases: Sequence[Lease]) -> Groups:
    return [await lease.result for lease in leases]


def _text(episode: Episode) -> str:
    """Write the turns of a response in one line, with its calls and their results."""
    parts = []
    for message in episode.messages:
        calls = (each["function"] for each in message.get("tool_calls", ()))
        text = f"→ {message['content']}" if message["role"] == "tool" else message["content"]
        parts += [text, *(f"{each['name']}({each['arguments']})" for each in calls)]
    return " ".join(filter(None, parts))
