"""Trains a whole or split model on preference pairs."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from torch import Tensor

from coterie.config.job import Job
from coterie.llm.post_training.pair_scores import CHOSEN_LOGPROB, loss_inputs, pair_scores
from coterie.llm.post_training.pairs import Pair
from coterie.llm.post_training.samples import Row, Sample
from coterie.model_split import Training
from coterie.runs.log import events
from coterie.split.post_training.task import ObjectiveTask, score_samples
from coterie.split.training.feed import Feed, FeedContext
from coterie.split.training.language_model import spec_of
from coterie.split.training.learner import SplitLearner
from coterie.tasks.post_training import PostTrainingData

SCORED_PAIRS = 64  # that a lost agent makes the run score again
MAX_CHOSEN_DROP = math.log(2)  # of the log-probability per token, before the run warns


class PreferenceTask(ObjectiveTask):
    """The `SplitTask` of DPO."""

    def __init__(self, job: Job) -> None:
        spec = spec_of(job)
        super().__init__(job, PostTrainingData.load(spec, job.root))
        pairs = self.data.records
        self.samples = [*map(_sample, (*pairs.train, *pairs.validation))]
        lengths = [Row(self.shares_prefixes).added_tokens(each) for each in self.samples]
        self.work = Training(
            step_tokens=math.ceil(job.batch * statistics.mean(lengths)),
            longest_tokens=max(lengths),
            num_examples=job.batch,
            label_fraction=min(1.0, sum(each.num_labels for each in self.samples) / sum(lengths)),
            trains_all=spec.lora is None,
            bits=spec.bits,
            compute_bits=spec.compute_bits,
        )

    def feed(self, context: FeedContext) -> Feed:
        """Return the feed that adds the log-probabilities of the initial model."""
        return _PreferenceFeed(self, context)


def _sample(pair: Pair) -> Sample:
    return Sample([*pair.chosen, *pair.rejected], weight=1.0)


class _PreferenceFeed(Feed):
    """Scores each pair with the initial model once. With LoRA, that happens on its first use."""

    def __init__(self, task: PreferenceTask, context: FeedContext) -> None:
        self._task = task
        self._context = context
        self._pairs = [*task.data.records.train, *task.data.records.validation]
        self._reference: dict[int, Tensor] = {}
        self._has_warned = False

    async def prepare(self) -> None:
        if self._task.work.trains_all:
            text = f"The base model first scores all {len(self._pairs):,} pairs as the reference."
            self._context.log(events.Waiting(members=[], over=False, text=text))
            await self.samples(self._context.new_learner(), range(len(self._pairs)))
            self._context.log(events.Waiting(members=[], over=True, text="All pairs are scored."))

    async def samples(self, learner: SplitLearner, indices: Sequence[int]) -> list[Sample]:
        missing = [index for index in indices if index not in self._reference]
        for start in range(0, len(missing), SCORED_PAIRS):
            part = missing[start : start + SCORED_PAIRS]
            logprobs = await self._score(learner, part, uses_adapter=self._task.work.trains_all)
            self._reference.update(zip(part, logprobs, strict=True))
        return [replace(self._task.samples[n], inputs=self._inputs(n)) for n in indices]

    async def evaluate(self, learner: SplitLearner) -> dict[str, float]:
        indices = range(self._task.data.num_train, len(self._pairs))
        samples = await self.samples(learner, indices)
        settings = spec_of(self._task.job).dpo
        assert settings is not None
        score = partial(pair_scores, settings=settings, loss=self._task.loss)
        inputs = [each.inputs for each in samples]
        own = score(await self._score(learner, indices, True), inputs)
        start = score([each["reference_L"] for each in inputs], inputs)
        self._context.log(events.RecordScores(samples=len(own), **vars(own), start=start.values))
        metrics = own.means()
        self._check_chosen(metrics[CHOSEN_LOGPROB], start.means()[CHOSEN_LOGPROB])
        return metrics

    def _check_chosen(self, logprob: float, reference: float) -> None:
        """Warn once if the chosen responses become unlikely, which the loss does not show."""
        if reference - logprob > MAX_CHOSEN_DROP and not self._has_warned:
            self._has_warned = True
            text = (
                f"The log-probability of the chosen responses has fallen from {reference:.2f} to "
                f"{logprob:.2f} per token, so the model may be degenerating. Read some of its "
                "responses. If they are worse, lower --lr or raise `task.dpo.beta`."
            )
            self._context.log(events.RunWarning(text=text))

    async def _score(
        self, learner: SplitLearner, indices: Sequence[int], uses_adapter: bool
    ) -> list[Tensor]:
        task = self._task
        score = partial(score_samples, shares=task.shares_prefixes, uses_adapter=uses_adapter)
        samples = [task.samples[index] for index in indices]
        found = await learner.run(lambda pipelines, size: score(pipelines, samples, size))
        return [each["logprobs"] for each in found]

    def _inputs(self, index: int) -> dict[str, Tensor]:
        return loss_inputs(self._pairs[index], self._reference[index])
