"""Measures which students help each other, from their predictions or by trying their updates.

Shape suffixes: B samples, N parameters, C classes, D features, S held-out samples, K components.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from coterie.combine import class_means, nearness
from coterie.errors import JobError, KnowledgeUpdateError, NonFiniteError
from coterie.knowledge.acceptance import calibrated_log_likelihood, mean_gain, utility_after_steps
from coterie.knowledge.affinity_graph import AffinityGraph, build_affinity_graph
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import TransferMethod

PeerFactory = Callable[[str], Student | None]  # a teacher's initial state by name, if known
AffinityRow = dict[str, tuple[float, float]]  # affinity and standard error by teacher
MIN_OWN_KNOWLEDGE = 1e-3  # a student that knows less than this cannot measure others
RIDGE_PENALTIES = (0.03, 0.1, 0.3, 1.0, 3.0)  # relative to the mean squared norm of the features
RIDGE_SCALE = 8.0  # turns predictions of 0 and 1 into logits, before their calibration


def cross_loss(students: Sequence[Student]) -> AffinityGraph:
    """Measure how well each student's model predicts the samples of every other student.

    A value of 1 means as well as the student itself, 0 means no better than the class frequencies,
    and a negative value means misleading. This fixed zero separates related from unrelated tasks.
    Losses are compared after temperature scaling. See Fifty et al. 2021.

    Measure after a few dozen steps of training alone, before anything is shared.

    Args:
        students: The students. Their classes are matched by name.

    Returns:
        The affinity graph. A teacher that lacks one of a student's classes has an unknown value.

    Raises:
        JobError: If a student has no samples.

    >>> from coterie.knowledge import LinearMethod, ToyStudent, ToyTask
    >>> data, swapped = ((torch.eye(4), (torch.arange(4) + shift) % 2) for shift in (0, 1))
    >>> def train(name, samples):
    ...     task = ToyTask(name, lambda: torch.nn.Linear(4, 3), samples, samples, ("even", "odd"),
    ...                    LinearMethod(3, 2), lambda p: torch.optim.Adam(p, lr=0.05))
    ...     student = ToyStudent(name, task)
    ...     losses = [student.step() for _ in range(30)]
    ...     return student
    >>> cross_loss([train("a", data), train("b", data), train("c", swapped)]).groups()
    (('a', 'b'), ('c',))
    """
    return build_affinity_graph(
        "cross loss",
        {
            student.name: {
                teacher.name: found
                for teacher in students
                if (found := measure_knowledge(student, teacher.predictions, teacher.classes))
                is not None
            }
            for student in students
        },
    )


def cross_loss_row(
    student: Student, updates: Iterable[KnowledgeUpdate], peer: PeerFactory | None = None
) -> AffinityRow:
    """Compute one student's row of `cross_loss` from its teachers' parameters.

    Use it for students in different processes, and join their rows with `build_affinity_graph`. The
    student's own parameters are left unchanged.

    Args:
        student: The student.
        updates: Updates from `ParameterFusion(part="*")`, which hold all parameters of the
            teachers.
        peer: A function from a teacher's name to its model in the initial state. It is needed for
            teachers with another architecture.

    Returns:
        The affinity and its standard error by teacher, without teachers that cannot be evaluated.

    Raises:
        JobError: If the student has no samples.
    """
    row: AffinityRow = {}
    if own_knowledge := measure_knowledge(student, student.predictions, student.classes):
        row[student.name] = own_knowledge
    local_params_N = student.vector()
    mismatched: list[KnowledgeUpdate] = []
    try:
        own_losses = _losses(student, student.predictions, student.classes)
        for update in updates:
            if not _has_same_shapes(update, student):
                mismatched.append(update)
                continue
            _load_parameters(update, student)
            if found := _relative_knowledge(
                student, own_losses, student.predictions, student.classes
            ):
                row[update.teacher] = found
    finally:
        student.place(local_params_N)
    for update in mismatched:
        if peer is not None and (found := _knowledge_of_peer(student, update, peer)):
            row[update.teacher] = found
    return row


def measure_knowledge(
    student: Student, predict: Callable[[Tensor], Tensor], classes: Sequence[str]
) -> tuple[float, float] | None:
    """Return a predictor's `cross_loss` value for a student and its error, or None if unknown."""
    own_B = _losses(student, student.predictions, student.classes)
    return _relative_knowledge(student, own_B, predict, classes)


def look_ahead(
    students: Sequence[Student], currency: TransferMethod, num_steps: int = 5
) -> AffinityGraph:
    """Measure each student's gain from training a few steps with each teacher's update.

    The gain in held-out utility is relative to the same steps without the update. This is the
    closest estimate of the real benefit, and the most expensive. All students are left unchanged.

    Args:
        students: The students.
        currency: The transfer method.
        num_steps: The number of trial steps for each pair of students.

    Returns:
        The affinity graph.
    """
    return build_affinity_graph(
        "look ahead", {p.name: measure_gains(p, students, currency, num_steps) for p in students}
    )


def measure_gains(
    student: Student, teachers: Sequence[Student], transfer_method: TransferMethod, num_steps: int
) -> AffinityRow:
    """Compute one student's row of `look_ahead`, without teachers whose updates do not fit."""
    row: AffinityRow = {}
    start_state = student.snapshot()
    baseline_S = utility_after_steps(student, num_steps)
    for teacher in teachers:
        if teacher.name == student.name:
            continue
        student.restore(start_state)
        try:
            knowledge_update = transfer_method.teach(teacher)
            transfer_method.check(knowledge_update, student)
            weight = knowledge_update.evidence.num_samples
            transfer_method.integrate([knowledge_update], [weight], student).apply(student)
        except KnowledgeUpdateError:
            continue
        try:
            row[teacher.name] = mean_gain(baseline_S, utility_after_steps(student, num_steps))
        except NonFiniteError:
            row[teacher.name] = (-1.0, 0.0)  # the student's loss became non-finite
    student.restore(start_state)
    return row


def _losses(
    student: Student, predict: Callable[[Tensor], Tensor], classes: Sequence[str]
) -> Tensor | None:
    """Return a predictor's loss on each of a student's samples, or None if it lacks a class."""
    inputs_B, targets_B = student.examples()
    if not len(targets_B):
        raise JobError(f"{student.name} has no samples on which to measure the other students.")
    used_classes = sorted(set(targets_B.tolist()))
    if not {student.classes[c] for c in used_classes} <= set(classes):
        return None
    column = {c: list(classes).index(student.classes[c]) for c in used_classes}
    target_columns_B = torch.tensor(
        [column[c] for c in targets_B.tolist()], device=targets_B.device
    )
    with torch.no_grad():
        return -calibrated_log_likelihood(predict(inputs_B), target_columns_B).cpu().double()


def _relative_knowledge(
    student: Student,
    own_B: Tensor | None,
    predict: Callable[[Tensor], Tensor],
    classes: Sequence[str],
) -> tuple[float, float] | None:
    theirs_B = _losses(student, predict, classes)
    if theirs_B is None or own_B is None or not bool(theirs_B.isfinite().all()):
        return None
    targets_B = student.examples()[1].cpu()
    frequency_C = targets_B.bincount(minlength=len(student.classes)).double() / len(targets_B)
    return share_of_knowledge(-frequency_C[targets_B].log(), theirs_B, own_B)


def _knowledge_of_peer(
    student: Student, knowledge_update: KnowledgeUpdate, peer: PeerFactory
) -> tuple[float, float] | None:
    """Measure a teacher with another architecture by its predictions, or else by its features.

    If it lacks the student's classes, the measure is how much closer training has brought its
    features to their class means, relative to the student's own.
    """
    try:
        teacher = peer(knowledge_update.teacher)
        if teacher is None or not _has_same_shapes(knowledge_update, teacher):
            return None
        initial_loss_B = _nearest_mean_loss(student, teacher)
        _load_parameters(knowledge_update, teacher)
        found = measure_knowledge(student, teacher.predictions, teacher.classes)
        return found or share_of_knowledge(
            initial_loss_B,
            _nearest_mean_loss(student, teacher),
            _nearest_mean_loss(student, student),
        )
    except Exception:  # it needs other inputs, or cannot be built here
        return None


def _nearest_mean_loss(student: Student, other: Student) -> Tensor:
    """Return the leave-one-out loss of a nearest-class-mean classifier on `other`'s features.

    It is computed on the student's samples, without classes that have a single sample.
    """
    inputs_B, targets_B = student.examples()
    with torch.no_grad():
        features_BD, targets_B = other.features(inputs_B).cpu().double(), targets_B.cpu()
    features_BD = (features_BD - features_BD.mean(0)) / features_BD.std().clamp(min=1e-12)
    means_CD, count_C = class_means(features_BD, targets_B, len(student.classes))
    logits_BC = nearness(features_BD, means_CD).masked_fill(count_C == 0, -math.inf)
    class_size_B1 = count_C[targets_B][:, None]
    own_B1 = logits_BC.gather(1, targets_B[:, None]) * (class_size_B1 / (class_size_B1 - 1)) ** 2
    logits_BC = logits_BC.scatter(1, targets_B[:, None], own_B1)
    has_others_B = class_size_B1[:, 0] > 1
    return -calibrated_log_likelihood(logits_BC[has_others_B], targets_B[has_others_B])


def _has_same_shapes(knowledge_update: KnowledgeUpdate, student: Student) -> bool:
    shapes = dict(zip(student.layout.names, student.layout.shapes, strict=True))
    return {name: tuple(array.shape) for name, array in knowledge_update.arrays.items()} == shapes


def _load_parameters(knowledge_update: KnowledgeUpdate, student: Student) -> None:
    """Set a student's parameters to those of an update."""
    student.place(
        torch.cat([knowledge_update.arrays[name].reshape(-1) for name in student.layout.names])
    )


def share_of_knowledge(
    blind_loss_B: Tensor, other_loss_B: Tensor, own_loss_B: Tensor
) -> tuple[float, float] | None:
    """Return a predictor's improvement over a baseline, relative to the student's own."""
    scale = float((blind_loss_B - own_loss_B).mean())
    if not scale > MIN_OWN_KNOWLEDGE:
        return None
    return mean_gain(-blind_loss_B / scale, -other_loss_B / scale)


def linear_probe_loss(features_BD: Tensor, targets_B: Tensor) -> Tensor:
    """Return each sample's loss under a ridge classifier that is trained on all other samples.

    Leave-one-out predictions of ridge regression have a closed form, so one decomposition replaces
    a training run for each sample. The penalty with the lowest loss is used.
    """
    targets_B = torch.unique(targets_B.cpu(), return_inverse=True)[1]
    one_hot_BC = F.one_hot(targets_B).double()
    features_BD = features_BD.cpu().double()
    basis_BK, singular_K, _ = torch.linalg.svd(features_BD - features_BD.mean(0), False)
    energy_K = singular_K.square()
    unit = energy_K.sum() / len(targets_B) + 1e-12
    losses = []
    for penalty in RIDGE_PENALTIES:
        shrunk_BK = basis_BK * energy_K / (energy_K + penalty * unit)
        leverage_B1 = (shrunk_BK * basis_BK).sum(1, keepdim=True) + 1 / len(targets_B)
        fitted_BC = shrunk_BK @ (basis_BK.T @ one_hot_BC) + one_hot_BC.mean(0)
        held_out_BC = (fitted_BC - leverage_B1 * one_hot_BC) / (1 - leverage_B1)
        losses.append(-calibrated_log_likelihood(RIDGE_SCALE * held_out_BC, targets_B))
    return min(losses, key=lambda loss_B: float(loss_B.mean()))
