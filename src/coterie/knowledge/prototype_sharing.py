"""Prototype sharing, in which a teacher sends only the mean features of each class.

Legend of shape suffixes: B samples of a batch, C classes, D features of the student, E features of
a teacher.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress

import torch
from torch import Tensor

from coterie.combine import class_means
from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.feature_alignment import fit_procrustes
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student, StudentBatch
from coterie.knowledge.transfer_method import LossChange, create_update

MEANS = "means"
COUNTS = "counts"


@dataclass(frozen=True)
class PrototypeSharing:
    """Pulls a student's features towards their class mean over all students (FedProto).

    See Tan et al. 2022. Classes are matched by name, and their means are weighted by their samples.
    Means of another width are first rotated and scaled onto the student's own, so architectures may
    differ, and only the distances between classes are then transferred.

    Args:
        weight: The weight of the prototype loss.
        lasts_steps: The number of the student's steps for which an update stays active.
        rehearsal_steps: The number of trial steps in the acceptance test.
        name: The name of the method in updates and events.

    >>> PrototypeSharing(weight=0.5).name
    'prototypes'
    """

    weight: float = 1.0
    lasts_steps: int = 200
    rehearsal_steps: int = 5
    name: str = "prototypes"

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update with the class means of the teacher's samples."""
        means_CD, count_C = compute_class_means(teacher)
        has_samples_C = count_C > 0
        if not bool(has_samples_C.any()):
            raise KnowledgeUpdateError(f"{teacher.name} has no samples to share.")
        classes = tuple(compress(teacher.classes, has_samples_C))
        arrays = {MEANS: means_CD[has_samples_C].float(), COUNTS: count_C[has_samples_C].float()}
        return create_update(teacher, self.name, arrays, classes=classes)

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Reject an update that is malformed or has no class in common with the student."""
        means = update.arrays.get(MEANS)
        counts = update.arrays.get(COUNTS)
        num = len(update.classes)
        if means is None or counts is None or means.dim() != 2 or not means.shape[1]:
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} needs {MEANS} of shape (classes, features) and "
                f"{COUNTS}, but has the arrays {', '.join(update.arrays)}."
            )
        if len(means) != num or tuple(counts.shape) != (num,) or len(set(update.classes)) != num:
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} needs a mean and a count for each of {num} "
                f"distinct classes, but has {len(means)} means and counts of shape "
                f"{tuple(counts.shape)}."
            )
        if not bool((counts >= 0).all()):
            raise KnowledgeUpdateError(f"The update from {update.teacher} has negative counts.")
        if not set(update.classes) & set(student.classes):
            raise KnowledgeUpdateError(
                f"{update.teacher} and {student.name} have no class in common. Give matching "
                "classes the same name."
            )

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> LossChange:
        """Return an auxiliary loss, the mean squared distance of features to their class means."""
        own_CD, own_C = compute_class_means(student)
        counted_means = [(own_CD, own_C)]
        for update, weight in zip(updates, weights, strict=True):
            mean_CE, count_C = (each.to(own_CD) for each in reorder_means(update, student.classes))
            share_C = weight * count_C / count_C.sum().clamp(min=1e-12)
            counted_means.append((_map_to_student_space(mean_CE, count_C, own_CD, own_C), share_C))
        means_CD, known_C = merge_means(counted_means)

        def auxiliary_loss(student: Student, moment: StudentBatch) -> Tensor:
            known_B = known_C[moment.targets_B]
            if not bool(known_B.any()):
                return moment.features_BD.sum() * 0
            mean_BD = means_CD[moment.targets_B]
            distance_BD = (moment.features_BD - mean_BD)[known_B]
            return self.weight * distance_BD.square().mean()

        return LossChange(self.name, auxiliary_loss, self.rehearsal_steps)


def compute_class_means(student: Student) -> tuple[Tensor, Tensor]:
    """Return a student's class means, (C, D), and the number of samples in each class, (C,)."""
    inputs_B, targets_B = student.examples()
    with torch.no_grad():
        return class_means(student.features(inputs_B), targets_B, len(student.classes))


def merge_means(rows: Sequence[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    """Merge pairs of class means and counts, and also return which classes have samples.

    >>> one = (torch.tensor([[1.0], [0.0]]), torch.tensor([1.0, 0.0]))
    >>> two = (torch.tensor([[4.0], [9.0]]), torch.tensor([2.0, 1.0]))
    >>> merge_means([one, two])
    (tensor([[3.],
            [9.]]), tensor([True, True]))
    """
    total_C = torch.stack([count_C for _, count_C in rows]).sum(0)
    sum_CD = torch.stack([mean_CD * count_C[:, None] for mean_CD, count_C in rows]).sum(0)
    return sum_CD / total_C.clamp(min=1e-12)[:, None], total_C > 0


def reorder_means(
    knowledge_update: KnowledgeUpdate, classes: Sequence[str]
) -> tuple[Tensor, Tensor]:
    """Return an update's means and counts in the given class order, with zeros for missing ones."""
    means = knowledge_update.arrays[MEANS].float()
    counts = knowledge_update.arrays[COUNTS].float()
    mean_CE = means.new_zeros(len(classes), means.shape[1])
    count_C = means.new_zeros(len(classes))
    index_of = {name: index for index, name in enumerate(knowledge_update.classes)}
    for index, name in enumerate(classes):
        if name in index_of:
            mean_CE[index], count_C[index] = means[index_of[name]], counts[index_of[name]]
    return mean_CE, count_C


def _map_to_student_space(
    mean_CE: Tensor, count_C: Tensor, own_CD: Tensor, own_C: Tensor
) -> Tensor:
    """Map a teacher's means into the student's feature space, unless the widths are equal."""
    if mean_CE.shape[1] == own_CD.shape[1]:
        return mean_CE
    is_common_C = (count_C > 0) & (own_C > 0)
    return fit_procrustes(mean_CE[is_common_C], own_CD[is_common_C])(mean_CE)
