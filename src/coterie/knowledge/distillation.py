"""Distillation on shared unlabelled inputs, for which a teacher sends its logits or features.

Legend of shape suffixes: U shared inputs, B a batch of them, C classes, D features of the student,
E features of a teacher.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
import torch.nn.functional as F
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.feature_alignment import fit_linear_map
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student, StudentBatch
from coterie.knowledge.transfer_method import LossChange, create_update

LOGITS = "logits"
FEATURES = "features"


@dataclass(frozen=True, eq=False)
class SharedInputs:
    """Unlabelled inputs that all students have. A digest verifies that they are identical.

    Args:
        inputs_U: The inputs, one per row.

    Raises:
        KnowledgeUpdateError: If there are no inputs.

    >>> SharedInputs(torch.zeros(3, 2)).digest == SharedInputs(torch.zeros(3, 2)).digest
    True
    """

    inputs_U: Tensor
    digest: str = field(init=False)

    def __post_init__(self) -> None:
        if not len(self.inputs_U):
            raise KnowledgeUpdateError(
                "The pool of shared inputs is empty. Give all agents the same inputs."
            )
        data = self.inputs_U.detach().cpu().contiguous()
        hasher = hashlib.sha256(repr((data.dtype, tuple(data.shape))).encode())
        hasher.update(data.reshape(-1).view(torch.uint8).numpy().data)
        object.__setattr__(self, "digest", hasher.hexdigest()[:16])

    def check(self, update: KnowledgeUpdate, name: str) -> Tensor:
        """Return the update's array `name`, which must have one row per shared input.

        Raises KnowledgeUpdateError if the update refers to other inputs or has another shape.
        """
        if update.basis != self.digest:
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} refers to the shared inputs "
                f"{update.basis or 'none'}, not {self.digest}. Give all agents the same inputs."
            )
        array = update.arrays.get(name)
        num_inputs = len(self.inputs_U)
        if array is None or array.dim() != 2 or len(array) != num_inputs or not array.shape[1]:
            shape = "none" if array is None else tuple(array.shape)
            raise KnowledgeUpdateError(
                f"The {name} from {update.teacher} must have the shape ({num_inputs}, …), not "
                f"{shape}."
            )
        if not array.is_floating_point():
            raise KnowledgeUpdateError(f"The {name} must be floating point, not {array.dtype}.")
        return array


@dataclass(frozen=True)
class LabelDistillation:
    """Trains a student on the mean of its teachers' predictions for shared inputs (FedMD).

    See Li and Wang 2019 and Hinton et al. 2015. The mean includes the student's own predictions.
    With `scale` and `power` at 1, a teacher that agrees with the student changes nothing.

    Args:
        pool: The shared inputs.
        weight: The weight of the distillation loss.
        scale: The factor on the logits before the softmax, which is the inverse temperature.
        power: The exponent that sharpens the mean probabilities.
        batch: The number of shared inputs in each step.
        lasts_steps: The number of the student's steps for which an update stays active.
        rehearsal_steps: The number of trial steps in the acceptance test.
        name: The name of the method in updates and events.

    >>> LabelDistillation(SharedInputs(torch.zeros(3, 2))).name
    'labels'
    """

    pool: SharedInputs
    weight: float = 1.0
    scale: float = 1.5
    power: float = 2.0
    batch: int = 20
    lasts_steps: int = 200
    rehearsal_steps: int = 5
    name: str = "labels"

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update with the teacher's logits for the shared inputs."""
        with torch.no_grad():
            logits_UC = teacher.predictions(self.pool.inputs_U)
        arrays = {LOGITS: logits_UC.float()}
        return create_update(teacher, self.name, arrays, self.pool.digest, classes=teacher.classes)

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Reject an update that refers to other inputs or lacks one of the student's classes."""
        logits_UC = self.pool.check(update, LOGITS)
        if logits_UC.shape[1] != len(update.classes):
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} names {len(update.classes)} classes but has "
                f"logits for {logits_UC.shape[1]}."
            )
        if missing := [name for name in student.classes if name not in update.classes]:
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} has no logits for the class {missing[0]} of "
                f"{student.name}. Share prototypes instead."
            )

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> LossChange:
        """Return an auxiliary cross-entropy loss on the soft labels of a few shared inputs."""
        with torch.no_grad():
            own_UC = self._to_probabilities(student.predictions(self.pool.inputs_U))
        probabilities = [
            own_UC,
            *(
                self._to_probabilities(_reorder_logits(update, student)).to(own_UC)
                for update in updates
            ),
        ]
        sample_counts = torch.tensor([float(student.num_samples), *weights]).to(own_UC)
        shares = (
            sample_counts if float(sample_counts.sum()) else torch.ones_like(sample_counts)
        ).view(-1, 1, 1)
        mean_UC = (torch.stack(probabilities) * shares).sum(0) / shares.sum()
        soft_UC = mean_UC**self.power / (mean_UC**self.power).sum(1, keepdim=True)

        def auxiliary_loss(student: Student, moment: StudentBatch) -> Tensor:
            drawn_B = torch.randperm(len(soft_UC))[: self.batch]
            logits_BC = student.predictions(self.pool.inputs_U[drawn_B])
            return self.weight * F.cross_entropy(self.scale * logits_BC, soft_UC[drawn_B])

        return LossChange(self.name, auxiliary_loss, self.rehearsal_steps)

    def _to_probabilities(self, logits_UC: Tensor) -> Tensor:
        return torch.softmax(self.scale * logits_UC, dim=1)


@dataclass(frozen=True)
class FeatureDistillation:
    """Trains a student's features to predict its teachers' features for shared inputs (FitNets).

    See Romero et al. 2015. The linear map between the feature spaces is fitted in closed form and
    stays fixed until the next update. Widths, architectures and classes may differ.

    Args:
        pool: The shared inputs.
        weight: The weight of the distillation loss.
        batch: The number of shared inputs in each step.
        lasts_steps: The number of the student's steps for which an update stays active.
        rehearsal_steps: The number of trial steps in the acceptance test.
        name: The name of the method in updates and events.

    >>> FeatureDistillation(SharedInputs(torch.zeros(3, 2))).name
    'hints'
    """

    pool: SharedInputs
    weight: float = 1.0
    batch: int = 20
    lasts_steps: int = 200
    rehearsal_steps: int = 5
    name: str = "hints"

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update with the teacher's features for the shared inputs."""
        with torch.no_grad():
            features_UE = teacher.features(self.pool.inputs_U)
        arrays = {FEATURES: features_UE.float()}
        return create_update(teacher, self.name, arrays, self.pool.digest)

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Reject an update that refers to other inputs."""
        self.pool.check(update, FEATURES)

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> LossChange:
        """Return an auxiliary loss, the mapped features' squared error relative to the variance."""
        total = sum(weights) or float(len(weights))
        shares = [(weight if sum(weights) else 1.0) / total for weight in weights]
        with torch.no_grad():
            own_UD = student.features(self.pool.inputs_U)
        hints = [update.arrays[FEATURES].to(own_UD) for update in updates]
        linear_maps = [fit_linear_map(own_UD, hint_UE) for hint_UE in hints]
        variances = [float(hint_UE.var(0, unbiased=False).mean()) + 1e-12 for hint_UE in hints]

        def auxiliary_loss(student: Student, moment: StudentBatch) -> Tensor:
            drawn_B = torch.randperm(len(own_UD))[: self.batch]
            features_BD = student.features(self.pool.inputs_U[drawn_B])
            errors = [
                share / variance * (linear_map(features_BD) - hint_UE[drawn_B]).square().mean()
                for linear_map, hint_UE, share, variance in zip(
                    linear_maps, hints, shares, variances, strict=True
                )
            ]
            return self.weight * torch.stack(errors).sum()

        return LossChange(self.name, auxiliary_loss, self.rehearsal_steps)


def _reorder_logits(knowledge_update: KnowledgeUpdate, student: Student) -> Tensor:
    """Return an update's logits in the order of the student's classes."""
    columns = [knowledge_update.classes.index(name) for name in student.classes]
    return knowledge_update.arrays[LOGITS].float()[:, columns]
