"""Turns responses into the samples of GRPO, by their rewards, or of distillation, by a teacher."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from coterie.cluster.workers.transfer import in_background
from coterie.config.post_training import CUT_OFF, DistillationSpec, GrpoSpec
from coterie.errors import TrainingError
from coterie.llm.objectives.grpo import advantages, kl_estimates
from coterie.llm.post_training.episodes import Episode
from coterie.llm.post_training.samples import Sample
from coterie.llm.post_training.user_functions import Scores
from coterie.llm.post_training.user_process import RewardError
from coterie.llm.training.packing import count_labels
from coterie.llm.training_data.chat_examples import Example
from coterie.runs.log import events
from coterie.split.post_training.online_feed import Groups, Judged, OnlineFeed
from coterie.split.post_training.online_task import OnlineTask
from coterie.split.post_training.task import score_samples
from coterie.split.post_training.teacher import Teacher
from coterie.split.training.feed import FeedContext, evaluate_in_groups
from coterie.split.training.learner import SplitLearner

MAX_MEAN_DIFFERENCE = 0.5  # between log-probabilities, far above the rounding of 16 bits
MAX_SKIPPED_PROMPTS = 100  # before the first one that a reward judges
MAX_LATE_STEPS = 3  # in a row


class JudgedTask(OnlineTask):
    """The `SplitTask` of GRPO and distillation."""

    def feed(self, context: FeedContext) -> OnlineFeed:
        """Return the feed that generates and judges the responses."""
        return (DistillationFeed if self.teacher else GrpoFeed)(self, context)


class GrpoFeed(OnlineFeed):
    """Computes the rewards on this machine, and compares them within each group."""

    has_telling_loss = False  # It is near zero whether or not the model learns.

    def __init__(self, task: OnlineTask, context: FeedContext) -> None:
        super().__init__(task, context)
        self._has_learned = self._is_checked = False
        self._num_prompts = 0  # in the steps of this process
        self._num_skipped = 0  # of those prompts
        self._num_late = 0  # of the latest steps

    async def judge(self, groups: Groups, num_steps: int) -> Judged:
        settings = self.task.settings
        episodes = [each for group in groups for each in group]
        assert isinstance(settings, GrpoSpec)
        scores = await self._score(episodes, num_steps)
        rewards = scores.totals
        size = settings.group_size
        parts = (rewards[start : start + size] for start in range(0, len(rewards), size))
        found = [each for part in parts for each in advantages(part, settings)]
        sample = partial(grpo_sample, settings=settings)
        return Judged([*map(sample, episodes, found)], scores)

    async def measure(
        self, learner: SplitLearner, episodes: Sequence[Episode]
    ) -> tuple[dict[str, float], Sequence[float | None]]:
        scores = await self._score(episodes, self.num_steps)
        if scores.mean is None:
            self.warn_once(
                "no held-out reward",
                "No held-out response got a reward, so this evaluation cannot choose the best "
                "weights. Check the rewards, or pass other prompts with --validation.",
            )
        values = scores.by_response | {CUT_OFF: [float(each.is_cut_off) for each in episodes]}
        self.context.log(events.RecordScores(samples=len(episodes), values=values, weights={}))
        return scores.metrics, scores.totals

    async def add_reference(
        self, learner: SplitLearner, samples: Sequence[Sample], event: events.Responses
    ) -> Sequence[Sample]:
        settings = self.task.settings
        assert isinstance(settings, GrpoSpec)
        trained = [each for each in samples if each.has_gradient]
        if not (settings.kl_penalty and trained):
            return samples
        score = partial(score_samples, shares=self.task.shares_prefixes, uses_adapter=False)
        scores = await learner.run(lambda pipelines, size: score(pipelines, trained, size))
        references = [each["logprobs"] for each in scores]
        sampled_L = torch.cat([each.inputs["sampled_L"] for each in trained])
        event.kl = float(kl_estimates(sampled_L, torch.cat(references)).mean())
        remaining = iter(references)
        return [
            replace(each, inputs={**each.inputs, "reference_L": next(remaining)})
            if each.has_gradient
            else each
            for each in samples
        ]

    async def check(self, learner: SplitLearner, groups: Groups, judged: Judged) -> None:
        await super().check(learner, groups, judged)
        episodes = [each for group in groups for each in group]
        if self._has_learned and not self._is_checked:
            fresh = [n for n, each in enumerate(episodes) if each.version == self.num_steps]
            await self._check_agreement(learner, [judged.samples[n] for n in fresh[:2]])
        assert judged.scores is not None
        self._count_skipped(groups, judged.scores)
        is_useful = any(each.inputs["advantages_L"].any() for each in judged.samples)
        if not (is_useful or self._has_learned) and judged.scores.mean is not None:
            self.warn_once(
                "equal",
                f"In step {self.num_steps + 1}, all responses to each prompt had the same reward "
                f"({judged.scores.mean:.3g} on average), so they teach nothing. If "
                "that continues, check the reward, and use prompts that the model can solve.",
            )
        trained = (each for each in judged.samples if each.has_gradient)
        self._has_learned |= any(each.inputs["advantages_L"].any() for each in trained)

    async def _check_agreement(self, learner: SplitLearner, samples: Sequence[Sample]) -> None:
        """Check once that a generator with a trained adapter computes what the learner does."""
        if not samples:
            return
        self._is_checked = True
        score = partial(score_samples, shares=self.task.shares_prefixes)
        scores = await learner.run(lambda pipelines, size: score(pipelines, samples, size))
        pairs = zip(scores, samples, strict=True)
        differences = torch.cat([own["logprobs"] - each.inputs["sampled_L"] for own, each in pairs])
        if (difference := float(differences.abs().mean())) > MAX_MEAN_DIFFERENCE:
            raise TrainingError(
                f"The log-probabilities of the generator and the learner differ by "
                f"{difference:.2g} for the same adapter. Set `task.precision` to float32, or use "
                "another model."
            )

    async def _score(self, episodes: Sequence[Episode], num_steps: int) -> Scores:
        task = self.task
        scores = await in_background(
            partial(task.functions.score, episodes, task.progress(num_steps))
        )
        for name in scores.late:
            self.warn_once(
                f"late {name}",
                f"The reward {name} exceeded the time limit, so the responses of that call are "
                "skipped. If that happens often, raise --call-timeout.",
            )
        return scores

    def _count_skipped(self, groups: Groups, scores: Scores) -> None:
        """Report the prompts without any reward, and stop a run that cannot learn."""
        size = len(groups[0])
        places = [
            group[0].prompt.place
            for number, group in enumerate(groups)
            if {*scores.totals[number * size : (number + 1) * size]} == {None}
        ]
        self._num_prompts += len(groups)
        self._num_skipped += len(places)
        self._num_late = self._num_late + 1 if scores.late else 0
        if self._num_late >= MAX_LATE_STEPS:
            raise RewardError(
                f"The reward {scores.late[0]} exceeded the time limit in {MAX_LATE_STEPS} steps in "
                "a row. Raise --call-timeout or correct the function, and resume the run."
            )
        if scores.late or not places:
            return
        limit = min(MAX_SKIPPED_PROMPTS, self.task.data.num_train)
        if self._num_skipped == self._num_prompts >= limit:
            raise RewardError(
                f"Every reward is None for all {self._num_prompts} prompts so far, so the model "
                "cannot learn. Correct the rewards or the data, and resume the run."
            )
        self.warn_once("skipped", f"Every reward is None for {places[0]}, so it is skipped.")

    async def close(self) -> None:
        if self._num_skipped:
            self.warn_once(
                "all skipped",
                f"Skipped {self._num_skipped:,} of {self._num_prompts:,} prompts, because none of "
                "their responses got a reward.",
            )
        await super().close()


def grpo_sample(episode: Episode, advantage: float, settings: GrpoSpec) -> Sample:
    """Turn a response into a training sample. The KL penalty's inputs are added later."""
    sampled_L = torch.tensor(episode.logprobs)
    inputs = {"sampled_L": sampled_L, "advantages_L": torch.full_like(sampled_L, advantage)}
    if settings.skip_cut_off and episode.is_cut_off:
        return Sample([episode.example()], 0, inputs, has_gradient=False)
    # A KL penalty or the user's own loss has a gradient even without an advantage.
    has_gradient = advantage != 0 or settings.kl_penalty > 0 or settings.loss is not None
    return Sample([episode.example()], len(sampled_L), inputs, has_gradient=has_gradient)


class DistillationFeed(OnlineFeed):
    """Has the teacher score each position of the responses."""

    def __init__(self, task: OnlineTask, context: FeedContext) -> None:
        super().__init__(task, context)
        assert task.teacher is not None
        self._teacher = Teacher(task.teacher, context.workers, self.assignments, task.layout)
        # Both models may pad their vocabularies, to different sizes.
        self._num_tokens = min(task.size.vocabulary_size, task.teacher.size.vocabulary_size)

    async def prepare(self) -> None:
        await super().prepare()
        self.keep_running(self._teacher.score([]))

    async def judge(self, groups: Groups, num_steps: int) -> Judged:
        settings = self.task.settings
        assert isinstance(settings, DistillationSpec)
        examples = [self._readable(each.example()) for group in groups for each in group]
        samples = [Sample([each], count_labels([each])) for each in examples]
        scores = await self._teacher.score(samples, num_top=settings.top_k, limit=self._num_tokens)
        return Judged(
            [
                replace(
                    sample, inputs={"teacher_LK": each["logprobs"]}, candidates_LK=each["tokens"]
                )
                for sample, each in zip(samples, scores, strict=True)
            ]
        )

    async def measure(
        self, learner: SplitLearner, episodes: Sequence[Episode]
    ) -> tuple[dict[str, float], Sequence[float | None]]:
        samples = (await self.judge([episodes], self.num_steps)).samples
        pack = self.task.micro_batches
        return await evaluate_in_groups(learner, samples, pack, self.context.log), ()

    def _readable(self, example: Example) -> Example:
        """End a response at a token that only pads the model's vocabulary."""
        end = int(np.append(example["input_ids"] >= self._num_tokens, True).argmax()) + 1
        return Example(input_ids=example["input_ids"][:end], labels=example["labels"][:end])
