"""Checks whether a task is a softmax classifier with few samples, and finds its output layer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.errors import KnowledgeUpdateError, quoted
from coterie.machine.dependencies.torch_modules import eval_mode
from coterie.separate.agents.task_adapter import MAX_EXAMPLES, MIN_PER_CLASS, are_class_indices
from coterie.tasks.datasets.passes import Streamed
from coterie.tasks.huggingface import LABELS
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.random_state import initial_seed
from coterie.types import Batch

MAX_MEAN_PER_CLASS = 50  # training samples
MAX_TRIAL_SAMPLES = 32


@dataclass(frozen=True)
class Classifier:
    """The name of a model's head, and the indices of the training samples of each class."""

    head_name: str
    samples_of: Mapping[int, list[int]]


def inspect_classifier(setup: LearnerSetup) -> Classifier:
    """Describe a task that can train through prototypes, or raise KnowledgeUpdateError."""
    task = setup.task
    if not isinstance(task, Supervised) or isinstance(task.train, Streamed):
        raise KnowledgeUpdateError("its samples are not a labelled dataset with random access")
    try:
        with initial_seed(setup.seed):
            samples_of = _group_by_class(task)
            batch = task.fetch([indices[0] for indices in samples_of.values()][:MAX_TRIAL_SAMPLES])
            return Classifier(_find_head(task, task.build(), batch), samples_of)
    except KnowledgeUpdateError:
        raise
    except Exception as error:  # of the user's code, which may still train in the usual way
        raise KnowledgeUpdateError(f"it cannot be tested: {quoted(error)}") from error


def targets_of(data: Any) -> Any:
    """Return the targets of a batch in one of the two forms that supervised tasks document."""
    return data[LABELS] if isinstance(data, Mapping) else data[-1]


def _group_by_class(task: Supervised) -> dict[int, list[int]]:
    if task.num_train > MAX_EXAMPLES:
        raise KnowledgeUpdateError(f"it has more than {MAX_EXAMPLES:,} training samples")
    samples_of: dict[int, list[int]] = {}
    for index in range(task.num_train):
        target = targets_of(task.fetch([index]).data)
        if not are_class_indices(target, 2**31):
            raise KnowledgeUpdateError("its targets are not one class index for each sample")
        samples_of.setdefault(int(target), []).append(index)
    if len(samples_of) < 2 or min(map(len, samples_of.values())) < MIN_PER_CLASS:
        raise KnowledgeUpdateError("it has only one class, or a class with only one sample")
    if task.num_train > MAX_MEAN_PER_CLASS * len(samples_of):
        raise KnowledgeUpdateError(f"it has more than {MAX_MEAN_PER_CLASS} samples per class")
    return samples_of


def _find_head(task: Supervised, model: nn.Module, batch: Batch) -> str:
    """Return the name of the linear layer whose outputs are the logits of the task's loss.

    The last linear layer that runs is made to output random logits. It is the head if the task's
    loss is then their cross-entropy. This leaves hooks on `model`.
    """
    names: dict[nn.Module, str] = {module: name for name, module in model.named_modules()}
    calls: list[tuple[nn.Linear, Tensor, Tensor]] = []
    for module in (each for each in names if isinstance(each, nn.Linear)):
        module.register_forward_hook(
            lambda layer, args, named, out: calls.append((layer, [*args, *named.values()][0], out)),
            with_kwargs=True,
        )
    with eval_mode(model):
        task.predict(model, batch.data)
        if not calls or calls[-1][1].dim() != 2:
            raise KnowledgeUpdateError("its model does not end in a linear layer on a vector")
        head, features_BD, outputs_BC = calls[-1]
        is_linear = torch.allclose(outputs_BC, F.linear(features_BD, head.weight, head.bias))
    trained = [each for _, each in model.named_parameters(remove_duplicate=False)]
    trained = [each for each in trained if each.requires_grad]
    num_own = sum(each is head.weight or each is head.bias for each in trained)
    if not is_linear or num_own != 2 or sum(call[0] is head for call in calls) > 1:
        raise KnowledgeUpdateError("its last layer has no trainable weight and bias of its own")
    if len(trained) == num_own:
        raise KnowledgeUpdateError("its model trains nothing but the last layer")
    logits_BC = 4 * torch.randn_like(outputs_BC)
    head.register_forward_hook(lambda *_: logits_BC.clone())
    with torch.no_grad():
        loss = float(task.loss(model, batch))
    expected = float(F.cross_entropy(logits_BC, targets_of(batch.data)))
    if task.is_weighted or not abs(loss - expected) <= 1e-4 * expected:
        raise KnowledgeUpdateError("its loss is not the plain cross-entropy of its last layer")
    return names[head]
