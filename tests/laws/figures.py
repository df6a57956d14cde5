"""Compares the figures that two runs have printed.

An exact comparison allows for rounding. Otherwise, counts must be equal and other figures near,
which still tells a total of all samples from that of one agent among two or three.
"""

import math
import re
from decimal import Decimal

NUMBER = re.compile(r"(-?\d+(?:\.\d+)?(?:e[-+]?\d+)?|\bnan\b|-?\binf\b)")
TIMINGS = re.compile(r"'\w+_(runtime|per_second)': [^,]+, |- \d+s - \d+\w+/step |\x1b\[[\d;]*\w")
# A run joins stdout and stderr, so a line can begin with an unfinished progress bar.
PROGRESS_BAR = re.compile(r".*\| \d+/\d+ \[[^\]]*\]")
# An integer after these words depends on the weights, so it is not a count.
SCORE = re.compile(r"(accuracy|correct|loss|norm)\W*$")
# Noise in a single gradient or a comparison of two losses can change these figures by any factor.
ERRATIC = re.compile(r"(norm|learning rate)\W*$")
# A schedule does not depend on the weights.
SCHEDULED = re.compile(r"(next rate|learning_rate)\W*$")
ROUNDING = 1e-3
NEAR_FRACTION, NEAR_EXCESS, NEAR_DISTANCE = 0.25, 0.6, 0.03


def lines_of(text):
    """Return the lines that have content, without timings, progress bars and padding."""
    text = PROGRESS_BAR.sub("", TIMINGS.sub("", text))
    lines = (" ".join(line.split()) for line in text.splitlines())
    return [line for line in lines if line]


def wording(line):
    return "#".join(part.strip() for part in NUMBER.split(line)[::2])


def is_near(found, expected):
    """A figure that lacks samples is too small, whereas local steps may leave a larger loss."""
    fraction = NEAR_FRACTION if abs(found) < abs(expected) else NEAR_EXCESS
    return abs(found - expected) <= fraction * abs(expected) + NEAR_DISTANCE


def _agrees(found, expected, label, is_exact):
    if found == expected:
        return True
    if not math.isfinite(float(found) + float(expected)):
        return False
    if found.isdigit() and expected.isdigit() and (is_exact or not SCORE.search(label)):
        return False
    if not is_exact and not SCHEDULED.search(label):
        return bool(ERRATIC.search(label)) or is_near(float(found), float(expected))
    last_digit = 10.0 ** min(Decimal(each).as_tuple().exponent for each in (found, expected))
    return math.isclose(float(found), float(expected), rel_tol=ROUNDING, abs_tol=1.01 * last_digit)


def _difference(line, plain_line, is_exact):
    if wording(line) != wording(plain_line):
        return "another line"
    parts, plain_parts = NUMBER.split(line), NUMBER.split(plain_line)
    for label, found, expected in zip(parts[::2], parts[1::2], plain_parts[1::2], strict=False):
        if not _agrees(found, expected, label, is_exact):
            return f"{found} instead of {expected}"
    return ""


def differences(lines, plain_lines, is_exact, may_repeat=False):
    """Return a sentence for each wrong, missing or additional line.

    Lines whose wording plain Python lacks, such as a library's notices, are left out. With
    `may_repeat`, a script that has started again may print a right line once more.
    """
    wordings = {*map(wording, plain_lines)}
    found = []
    position = 0
    for line in (line for line in lines if wording(line) in wordings):
        due = plain_lines[position] if position < len(plain_lines) else ""
        difference = _difference(line, due, is_exact)
        if difference and may_repeat:
            earlier = plain_lines[:position]
            if any(not _difference(line, each, is_exact) for each in earlier):
                continue
        if difference:
            found.append(f"The run printed {difference}:\n  run:   {line}\n  plain: {due}")
        if difference == "another line":
            return found  # The later lines can no longer be paired.
        position += 1
    return found + [f"The run did not print: {line}" for line in plain_lines[position:]]


def first_epochs(lines, num):
    """Return the lines of the first epochs of a loop that may have stopped in another one."""
    return [line for line in lines if line.startswith(tuple(f"epoch {n}:" for n in range(num)))]
