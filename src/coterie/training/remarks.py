"""Collects the warnings about a learner."""

from __future__ import annotations

from coterie.machine.compute.precision import slow_dtype_warning
from coterie.tasks.base import RemarkingTask
from coterie.tasks.mixed_precision import slow_precision_warning
from coterie.tasks.type_checks import is_language_model
from coterie.training.learner import ModelLearner


class Remarks:
    """Collects the warnings about a learner's data and precision, so that each is reported once."""

    def __init__(self, learner: ModelLearner, timed_agent: str = "") -> None:
        self._learner = learner
        self._timed_agent = timed_agent  # the agent's name, if its waits for input are real
        self._reported: set[str] = set()
        self.check_lines = learner.check_learning()  # These are shown as notes.
        chooses_precision = is_language_model(learner.task)
        self._precision_warning = "" if chooses_precision else slow_dtype_warning(learner.model)
        self._slow_job_warning = slow_precision_warning(learner.task, learner.model)

    def new_remarks(self) -> list[str]:
        """Return the warnings that have appeared since the last call."""
        task = self._learner.task
        collector = self._learner.collector
        texts = [*self.check_lines]
        if isinstance(task, RemarkingTask):
            texts += task.remarks(self._learner.model)
        if collector is not None:
            texts += collector.remarks()
        texts += [*self._learner.batch_parts.warnings, self._precision_warning]
        texts += [self._slow_job_warning, *self._learner.base_warnings]
        if self._timed_agent:
            starvation = self._learner.inputs.warning(self._timed_agent)
            if starvation:
                texts.append(starvation)
                self._timed_agent = ""
        new_texts = [text for text in dict.fromkeys(texts) if text and text not in self._reported]
        self._reported.update(new_texts)
        return new_texts
