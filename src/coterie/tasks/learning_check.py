"""The check before the first step: can this model, with these trainable weights, learn this data?

Every run, federation and dry run makes it. Loading a finished run does not. To add questions for a
kind of task, give its task the method of `CheckedTask`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from torch import nn

from coterie.machine.compute.torch_device import fork_random_state
from coterie.tasks.base import Task


@runtime_checkable
class CheckedTask(Task, Protocol):
    """A task that can tell before training whether a model can learn its samples."""

    def check_learning(self, model: nn.Module) -> Sequence[str]:
        """Return one line for each thing that the task does so that the model can learn.

        Every agent calls this, also when a run resumes. It must not change the model, and should
        use what was found while the data was loaded, because an agent may hold only some samples.

        Raises:
            JobError: If only the user can decide. The message names the option that decides it.
        """


def check_learning(task: Task, model: nn.Module | None = None) -> list[str]:
    """Ask a task's questions, and return the lines to show. A dry run passes no model.

    Raises:
        JobError: If the model cannot learn the samples.
    """
    if not isinstance(task, CheckedTask):
        return []
    with fork_random_state():  # The check must not change a seeded run.
        return [*task.check_learning(task.build() if model is None else model)]
