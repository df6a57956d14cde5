"""Estimates what timed rounds cost in progress, and chooses the outer momentum that limits it.

With n agents, batches of b out of the job's B samples, rounds of H steps whose results are d steps
late, and a run of S steps on one machine, the *dilution* is

    x = 10.6 · (n − 1) · b / B · ((H + 8 d) / S)^0.75

and the group reaches one machine's loss in k times its epochs, where k = 1 + x · k^−0.75. These
formulas were fitted to 42 runs of a CNN, an MLP and a LoRA fine-tuning, with an error of about 30%.
If the optimizer's own momentum is limited, d is smaller by `FREE_DELAY_STEPS`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from coterie.sync.outer_optimizers import Outer

DILUTION_FACTOR, DELAY_WEIGHT, EXPONENT = 10.6, 8.0, 0.75
FREE_DELAY_STEPS = 0.8  # fitted to the fine-tuning on four and eight hosts, with three batch sizes
GAP_FACTORS = 0.04, 0.11  # of the fine-tuning, and of the classifiers
ASSUMED_EPOCHS = 10.0  # of a run that a metric may end
MAX_OUTER_GAIN = 8.0
MIN_OUTER_LR = 0.85  # High momentum has diverged with an outer learning rate of 1.2.
STEPS_PER_GAIN = 3.0  # An optimizer that keeps its momentum diverged with more in short rounds.
ROUNDS_PER_GAIN = 6.0  # The momentum must take effect long before the run ends.
MOMENTUM_LEFT = 0.04  # of the optimizer's own, after a round
RISING_FRACTION, FALLING_FRACTION = 0.45, 0.15  # of the run, in which the momentum changes
PEAK_FACTOR = 1.3  # of the gain, since its ramp averages only 0.7


def planned_steps(
    until: Mapping[str, float], steps_per_epoch: float, steps_per_s: float, has_patience: bool
) -> float:
    """Return the length of a run, in steps on the job's batch.

    >>> planned_steps({"epochs": 50}, 10, 1, False), planned_steps({"accuracy": 1}, 10, 1, False)
    (500, 100.0)
    """
    per_unit = {"epochs": steps_per_epoch, "steps": 1.0, "minutes": 60 * steps_per_s}
    lengths = [until[unit] * steps for unit, steps in per_unit.items() if unit in until]
    if has_patience or not lengths or until.keys() - per_unit.keys():
        lengths.append(ASSUMED_EPOCHS * steps_per_epoch)
    return min(lengths)


def dilution(
    num_members: float, num_batches: float, round_steps: float, delay_steps: float, run_steps: float
) -> float:
    """Estimate how much local steps slow convergence. This dilution is 0 for one agent.

    `num_batches` is the sum of the agents' batch sizes, divided by the job's.
    """
    lateness = (round_steps + DELAY_WEIGHT * delay_steps) / run_steps
    return DILUTION_FACTOR * (1 - 1 / num_members) * num_batches * math.pow(lateness, EXPONENT)


def epochs_factor(x: float) -> float:
    """Return the epochs that a group with dilution `x` needs, as a multiple of one machine's.

    >>> epochs_factor(0.0), round(epochs_factor(1.0), 2)
    (1.0, 1.68)
    """
    factor = math.pow(1 + x, 1 / (1 + EXPONENT))
    for _ in range(6):
        factor = 1 + x / factor**EXPONENT
    return factor


def loss_gap(efficiency: float) -> tuple[float, float]:
    """Estimate how much higher the held-out loss is than on one machine after the same epochs.

    The result is a low and a high estimate, where 0.03 means 3% higher.

    >>> [round(gap, 3) for gap in loss_gap(0.6)]
    [0.027, 0.075]
    """
    factor = 1 / efficiency
    log_dilution = math.log1p((factor - 1) * factor**EXPONENT)
    return GAP_FACTORS[0] * log_dilution, GAP_FACTORS[1] * log_dilution


def local_momentum(round_steps: float) -> float:
    """Return the momentum factor with which a gradient's weight decays to 4% within a round.

    >>> local_momentum(4), local_momentum(64)
    (0.45, 0.95)
    """
    return round(math.pow(MOMENTUM_LEFT, 1 / round_steps), 2)


def outer_gain(
    num_batches: float, fresh_steps: float, num_rounds: float, limits_momentum: bool
) -> float:
    """Return the factor of the mean update that makes up for the steps which larger batches save.

    Args:
        num_batches: The sum of the agents' batch sizes, divided by the job's.
        fresh_steps: The steps of a round after the previous result has arrived.
        num_rounds: The rounds of the whole run.
        limits_momentum: Whether the agents' optimizers follow `local_momentum`.

    >>> outer_gain(4.0, 6, 99, True), outer_gain(4.0, 6, 99, False), outer_gain(4.0, 6, 9, True)
    (5.2, 2.0, 1.5)
    """
    if num_batches <= 1:
        return 1.0
    gain = min(PEAK_FACTOR * num_batches, num_rounds / ROUNDS_PER_GAIN, MAX_OUTER_GAIN)
    if not limits_momentum:
        gain = min(gain, fresh_steps / STEPS_PER_GAIN)
    return max(1.0, gain)


def outer_step(gain: float) -> Outer:
    """Return the outer step that multiplies a steady update by `gain`, and stays stable.

    >>> outer_step(4.0), outer_step(1.0)
    (Outer(0.85, 0.79, nesterov=True), Outer(1.0))
    """
    lr = round(max(MIN_OUTER_LR, 1 / gain), 2)
    momentum = round(1 - lr / gain, 2)
    return Outer(lr, momentum, nesterov=momentum > 0)


def momentum_ramp(done_fraction: float, left_fraction: float) -> float:
    """Let the momentum rise slowly, since early updates overshoot, and fall again at the end.

    >>> momentum_ramp(0.225, 0.775), momentum_ramp(0.6, 0.4), momentum_ramp(0.925, 0.075)
    (0.5, 1.0, 0.5)
    """
    return max(0.0, min(1.0, done_fraction / RISING_FRACTION, left_fraction / FALLING_FRACTION))
