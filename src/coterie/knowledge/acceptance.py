"""Tests knowledge updates by comparing the student's held-out utility before and after them.

Legend of shape suffixes: N parameters, S held-out samples, C classes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch.nn.functional as F
from torch import Tensor

from coterie.errors import NonFiniteError, TrainingError, quoted
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import Change, ParameterChange

TEMPERATURES = tuple(2.0 ** (k / 2) for k in range(-4, 5))  # 1/4 to 4


def calibrated_log_likelihood(logits_SC: Tensor, targets_S: Tensor) -> Tensor:
    """Return the log-likelihood of each target after temperature scaling (Guo et al. 2017).

    Models that are trained on few samples are overconfident, so any change that lowers their
    confidence improves the plain loss, even an update from an unrelated task. The temperature is at
    most 4, so extreme overconfidence is still penalised.

    >>> import torch
    >>> logits_SC, targets_S = torch.tensor([[2.0, 0.0]] * 4), torch.tensor([0, 0, 0, 1])
    >>> torch.equal(calibrated_log_likelihood(logits_SC, targets_S),
    ...             calibrated_log_likelihood(2 * logits_SC, targets_S))
    True
    """
    log_probs = (F.log_softmax(logits_SC / temperature, dim=1) for temperature in TEMPERATURES)
    return max(
        (log_probs_SC.gather(1, targets_S[:, None])[:, 0] for log_probs_SC in log_probs),
        key=lambda log_likelihood_S: float(log_likelihood_S.mean()),
    )


def mean_gain(before_S: Tensor, after_S: Tensor) -> tuple[float, float]:
    """Return the mean paired difference of two sets of scores, and its standard error.

    Both are NaN without samples, and the error is 0 for a single sample.

    >>> import torch
    >>> mean_gain(torch.tensor([0.0, 1.0]), torch.tensor([1.0, 4.0]))
    (2.0, 1.0)
    """
    gain_S = after_S.cpu().double() - before_S.cpu().double()
    num = gain_S.numel()
    error = float(gain_S.std()) / math.sqrt(num) if num > 1 else 0.0
    return float(gain_S.mean()), error if num else math.nan


@dataclass(frozen=True)
class AcceptanceResult:
    """The result of an acceptance test.

    Attributes:
        gain: The mean change in held-out utility.
        error: The standard error of `gain`.
        refusal: The reason for rejecting the change, or "" if it is accepted.

    >>> AcceptanceResult(0.1, 0.02, "").is_accepted
    True
    >>> AcceptanceResult(-0.1, 0.02, "it would do harm").is_accepted
    False
    """

    gain: float
    error: float
    refusal: str

    @property
    def is_accepted(self) -> bool:
        """Whether the change is kept."""
        return not self.refusal

    @property
    def is_harmful(self) -> bool:
        """Whether the change was rejected and lowered the utility by more than the standard error.

        >>> AcceptanceResult(-0.1, 0.02, "harm").is_harmful
        True
        >>> AcceptanceResult(-0.1, 0.2, "chance").is_harmful
        False
        """
        return bool(self.refusal) and self.gain < -self.error

    @property
    def is_significant(self) -> bool:
        """Whether the change was accepted and raised the utility by more than the standard error.

        >>> AcceptanceResult(0.1, 0.02, "").is_significant
        True
        >>> AcceptanceResult(0.1, 0.2, "").is_significant
        False
        """
        return self.is_accepted and self.gain > self.error


Judge = Callable[[Tensor, Tensor], AcceptanceResult]


@dataclass(frozen=True)
class AcceptanceTest:
    """Accepts a change unless it lowers the utility of the student's held-out samples.

    Args:
        tolerance: The number of standard errors by which the mean utility may fall. A negative
            value requires it to rise by that many.

    >>> import torch
    >>> before_S = torch.tensor([0.0, 1.0, 2.0])
    >>> AcceptanceTest().judge(before_S, before_S - 1).refusal
    'held-out utility would change by -1 ± 0 over 3 samples'
    >>> AcceptanceTest().judge(before_S, before_S + torch.tensor([1.0, 0.0, 0.5])).is_accepted
    True
    """

    tolerance: float = 0.0

    def judge(self, before_S: Tensor, after_S: Tensor) -> AcceptanceResult:
        """Compare the utilities of the same samples before and after a change."""
        num = before_S.numel()
        if num == 0:
            return AcceptanceResult(0.0, 0.0, "there are no held-out samples to test it on")
        if not bool(after_S.isfinite().all()):
            return AcceptanceResult(-math.inf, 0.0, "held-out utility would be non-finite")
        gain, error = mean_gain(before_S, after_S)
        if gain < -self.tolerance * error:
            reason = f"held-out utility would change by {gain:.3g} ± {error:.2g} over {num} samples"
            return AcceptanceResult(gain, error, reason)
        return AcceptanceResult(gain, error, "")

    def keep(self, student: Student, change: Change) -> AcceptanceResult:
        """Apply a change to a student, and undo it if it is rejected.

        A change of the loss has an effect only during training, so a few steps with it are compared
        with the same steps without it. The student continues from the end of whichever is kept.

        Args:
            student: The student.
            change: The change to test.

        Returns:
            The result of the test.
        """
        if isinstance(change, ParameterChange):
            return _try_parameters(student, change, self.judge)
        start_state = student.snapshot()
        baseline_S = utility_after_steps(student, change.shows_after)
        baseline_state = student.snapshot()
        student.restore(start_state)
        change.apply(student)
        result = _judge_safely(
            self.judge, baseline_S, lambda: utility_after_steps(student, change.shows_after)
        )
        if not result.is_accepted:
            student.restore(baseline_state)
        return result


@dataclass(frozen=True)
class AcceptAll:
    """Accepts every change that keeps the utilities finite. Use it for baselines or trusted
    teachers.

    >>> import torch
    >>> AcceptAll().judge(torch.ones(2), torch.zeros(2))
    AcceptanceResult(gain=-1.0, error=0.0, refusal='')
    """

    def judge(self, before_S: Tensor, after_S: Tensor) -> AcceptanceResult:
        """Measure the gain, and reject only non-finite utilities."""
        result = AcceptanceTest().judge(before_S, after_S)
        return result if math.isinf(result.gain) else replace(result, refusal="")

    def keep(self, student: Student, change: Change) -> AcceptanceResult:
        """Apply a change to the student. A change of the loss is applied without a trial."""
        if isinstance(change, ParameterChange):
            return _try_parameters(student, change, self.judge)
        change.apply(student)
        return AcceptanceResult(0.0, 0.0, "")


def _try_parameters(student: Student, change: ParameterChange, judge: Judge) -> AcceptanceResult:
    before_S = student.held_out()
    local_params_N = student.vector()
    change.apply(student)
    result = _judge_safely(judge, before_S, student.held_out)
    if not result.is_accepted:
        student.place(local_params_N)
    return result


def _judge_safely(
    judge: Judge, before_S: Tensor, measure: Callable[[], Tensor]
) -> AcceptanceResult:
    """Judge a change that has been applied, and reject it if the evaluation fails."""
    try:
        return judge(before_S, measure())
    except NonFiniteError as error:
        return AcceptanceResult(-math.inf, 0.0, str(error))
    except Exception as error:
        return AcceptanceResult(0.0, 0.0, quoted(error))


def utility_after_steps(student: Student, num_steps: int) -> Tensor:
    """Train for some steps and return the held-out utility. A student without data takes none.

    Raises NonFiniteError if the loss becomes non-finite.
    """
    for _ in range(num_steps):
        try:
            student.step()
        except NonFiniteError:
            raise
        except TrainingError:  # it has neither samples nor updates to train on
            break
    return student.held_out()
