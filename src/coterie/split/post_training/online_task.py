"""The task of a model that trains on its own responses, with GRPO or distillation."""

from __future__ import annotations

import math
import statistics
import weakref
from dataclasses import replace

from coterie.config.job import Job
from coterie.llm.models.size import model_size
from coterie.llm.post_training.episodes import Dialogue
from coterie.llm.post_training.user_functions import Progress, UserFunctions
from coterie.model_split import Training
from coterie.split.planning.roles import OnlineWork
from coterie.split.post_training.task import ObjectiveTask
from coterie.split.post_training.teacher import TeacherModel
from coterie.split.training.language_model import spec_of
from coterie.tasks.post_training import PostTrainingData

MAX_ASSUMED_TOKENS = 128  # of a response, before any has been generated


class OnlineTask(ObjectiveTask):
    """The data, models and work of such a job. Creating it loads the user's functions."""

    def __init__(self, job: Job) -> None:
        spec = spec_of(job)
        assert spec.online is not None
        self.settings = settings = spec.online
        self.functions = UserFunctions(settings, job.root)
        weakref.finalize(self, self.functions.close)
        tools = self.functions.tool_schemas()
        super().__init__(job, data := PostTrainingData.load(spec, job.root, tools))
        self.dialogue = Dialogue(data.tokenizer, data.end_tokens, settings, data.max_length, tools)
        self.teacher = None
        if spec.distillation:
            self.teacher = TeacherModel.of(spec, job.root, data.max_length)
        self.max_lag = 0 if job.exact else settings.max_lag
        self.online_work = self._online_work()
        self.work = self.online_work.training

    def progress(self, num_steps: int) -> Progress:
        """Describe how far training is after some steps, for the rewards."""
        steps_per_epoch = math.ceil(self.data.num_train / self.job.batch)
        until = self.job.until
        limit = min(until.get("steps", math.inf), until.get("epochs", math.inf) * steps_per_epoch)
        return Progress(num_steps, math.ceil(limit) if limit < math.inf else -1, steps_per_epoch)

    def _online_work(self) -> OnlineWork:
        job = self.job
        spec = spec_of(self.job)
        settings = self.settings
        data = self.data
        lengths = [len(each.tokens) for each in (*data.records.train, *data.records.validation)]
        prompt_tokens = statistics.mean(lengths)
        num_responses = job.batch * settings.group_size
        response_tokens = min(settings.max_new_tokens, MAX_ASSUMED_TOKENS)
        num_prompts = job.batch if self.shares_prefixes else num_responses
        step_tokens = math.ceil(num_prompts * prompt_tokens + num_responses * response_tokens)
        longest = data.max_length if settings.tools else max(lengths) + settings.max_new_tokens
        training = Training(
            step_tokens,
            longest_tokens=min(longest, data.max_length),
            num_examples=num_responses,
            label_fraction=num_responses * response_tokens / step_tokens,
            bits=spec.bits,
            compute_bits=spec.compute_bits,
        )
        size = replace(model_size(self.source, spec.lora, True), cut_values=self.size.cut_values)
        return OnlineWork(
            *(size, training, job.batch, settings.group_size, prompt_tokens, response_tokens),
            max_lag=self.max_lag,
            num_stages=spec.stages,
            teacher=self.teacher.size if self.teacher else None,
            teacher_bits=getattr(settings, "teacher_bits", None),
            teacher_stages=getattr(settings, "teacher_stages", None),
        )
