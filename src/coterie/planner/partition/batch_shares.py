"""Splits a batch among devices of unequal speed, and predicts the time of a step."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean

from coterie.errors import JobError
from coterie.leases import MIN_MEMBER_SAMPLES
from coterie.world import Device

MAX_SLACK = 0.5  # Several devices may want the same short sample.
NUM_SAMPLED_COSTS = 512
STRIDE = 1_000_003  # A large prime also samples sorted or alternating data evenly.

MIN_GAIN_OF_ONE_SAMPLE = 1.1  # Timings of equal machines differ by up to this factor.
SIMILAR_SPEED_RATIO = 0.8
# A small batch makes a device look slow. If sizes followed speeds fully, it would keep shrinking.
TIMED_SPEED_EXPONENT = 0.75


def exact_shares(total: int, devices: Sequence[Device]) -> dict[str, int]:
    """Compute the integer shares of `total` samples that minimise the slowest device's time.

    This minimises max(aᵢ + cᵢ · bᵢ) over devices with bᵢ > 0, subject to Σ bᵢ = total and bᵢ ≤
    max_batchᵢ. A device whose overhead alone exceeds the others' time gets 0. Ties go to the first
    name. Raises JobError if the devices cannot hold `total`.

    >>> laptop, phone = Device("laptop", 0.01, 0.001, 512), Device("phone", 0.02, 0.004, 512)
    >>> exact_shares(100, [laptop, phone])
    {'laptop': 82, 'phone': 18}
    """
    check_capacity(total, devices)
    low_s, high_s = 0.0, max(d.step_s(min(total, d.max_batch)) for d in devices)
    num_alike = Counter(replace(device, name="", failures_per_s=0.0) for device in devices)
    # Bisect to neighbouring floats: all together finish `total` samples by high_s, not by low_s.
    while low_s < (middle_s := low_s + (high_s - low_s) / 2) < high_s:
        num_done = sum(n * _max_samples_by(each, middle_s, total) for each, n in num_alike.items())
        if num_done < total:
            low_s = middle_s
        else:
            high_s = middle_s
    shares = {device.name: _max_samples_by(device, low_s, total) for device in devices}
    missing = total - sum(shares.values())
    for device in sorted(devices, key=lambda d: d.name):
        extra = min(missing, _max_samples_by(device, high_s, total) - shares[device.name])
        shares[device.name] += extra
        missing -= extra
    return shares


def balanced_shares(total: int, devices: Sequence[Device], slack: float) -> dict[str, int]:
    """Split a batch among devices, assuming that slow devices get its shortest samples.

    `slack` is the work that a device saves in this way, as a fraction of an average sample.

    >>> devices = [Device("a", 0.0, 1.0), Device("b", 0.0, 9.0)]
    >>> balanced_shares(8, devices, 0.0), balanced_shares(8, devices, 0.4)
    ({'a': 8, 'b': 0}, {'a': 7, 'b': 1})
    """
    if not slack:
        return exact_shares(total, devices)
    # Adding the same time to all devices changes no share, and keeps their overheads positive.
    longest_s = max((d.per_sample_s for d in devices), default=0.0)
    shifted = [
        replace(d, overhead_s=d.overhead_s + slack * (longest_s - d.per_sample_s)) for d in devices
    ]
    return exact_shares(total, shifted)


def without_noise(shares: Mapping[str, int], devices: Sequence[Device]) -> dict[str, int]:
    """Return equal shares if these differ from them by one sample, and promise little.

    If the devices are in fact equal, one more sample in a small share delays every step.

    >>> noisy = [Device("a", 0.0, 1.0), Device("b", 0.0, 1.2)]
    >>> unequal = [Device("a", 0.0, 1.0), Device("b", 0.0, 1.3)]
    >>> without_noise({"a": 9, "b": 7}, noisy), without_noise({"a": 9, "b": 7}, unequal)
    ({'a': 8, 'b': 8}, {'a': 9, 'b': 7})
    """
    size, rest = divmod(sum(shares.values()), len(devices))
    equal = dict.fromkeys(shares, size)
    fits = all(size <= device.max_batch for device in devices)
    if rest or not fits or any(abs(share - size) > 1 for share in shares.values()):
        return dict(shares)
    is_noise = step_s(equal, devices) < MIN_GAIN_OF_ONE_SAMPLE * step_s(shares, devices)
    return equal if is_noise else dict(shares)


def balanced_step_s(shares: Mapping[str, int], devices: Sequence[Device], slack: float) -> float:
    """Predict the duration of a step in which slow devices get the shortest samples.

    >>> balanced_step_s({"a": 7, "b": 1}, [Device("a", 0.0, 1.0), Device("b", 0.0, 9.0)], 0.125)
    7.875
    """
    unbalanced_s = step_s(shares, devices)
    if not slack:
        return unbalanced_s
    times_s = [(d.step_s(shares[d.name]), d.per_sample_s) for d in devices if shares.get(d.name)]
    even_s = sum(t / c for t, c in times_s) / sum(1 / c for _, c in times_s)
    return max(even_s, *(t - slack * c for t, c in times_s))


def share_slack(costs: Sequence[int], batch: int) -> float:
    """Estimate how much shorter than average a batch's shortest sample is, as a fraction.

    >>> share_slack([3, 3, 5, 5], batch=2), share_slack([], batch=2)
    (0.25, 0.0)
    """
    some = sorted(costs[n * STRIDE % len(costs)] for n in range(min(len(costs), NUM_SAMPLED_COSTS)))
    slack = 1 - some[len(some) // (batch + 1)] / fmean(some) if any(some) else 0.0
    return min(MAX_SLACK, max(0.0, slack))


def whole_shares(total: int, num_parts: int, devices: Sequence[Device]) -> dict[str, int]:
    """Compute the best shares that consist of whole micro-batches, of which there are `num_parts`.

    If those do not fit into memory, the result is that of `exact_shares`.

    >>> whole_shares(100, 4, [Device("a", 0.0, 0.001, 512), Device("b", 0.0, 0.002, 512)])
    {'a': 75, 'b': 25}
    """
    size = total // math.gcd(total, num_parts)
    scaled = [
        replace(d, per_sample_s=size * d.per_sample_s, max_batch=d.max_batch // size)
        for d in devices
    ]
    if batch_capacity(scaled) * size < total:
        return exact_shares(total, devices)
    return {name: size * num for name, num in exact_shares(total // size, scaled).items()}


def round_to_micro_batches(shares: Mapping[str, int], num_parts: int) -> dict[str, int]:
    """Round shares to whole micro-batches, so that the largest relative increase is smallest.

    >>> round_to_micro_batches({"a": 9, "b": 6, "c": 1}, 4)
    {'a': 12, 'b': 4, 'c': 0}
    """
    total = sum(shares.values())
    devices = [Device(name, 0.0, 1 / share, total) for name, share in shares.items() if share]
    return dict.fromkeys(shares, 0) | whole_shares(total, num_parts, devices)


def uniform_batch(total: int, devices: Sequence[Device]) -> int:
    """Return the common batch size when slow agents take fewer steps instead of smaller ones.

    It is roughly the fastest device's share when `total` is divided by speed.

    >>> laptop, phone = Device("laptop", 0.0, 0.001, 512), Device("phone", 0.0, 0.004, 512)
    >>> uniform_batch(100, [laptop, phone])
    80
    """
    check_capacity(total, devices)
    batch = max(1, total // len(devices))
    for _ in range(3):
        speeds = [device.samples_per_s(batch) for device in devices if device.max_batch > 0]
        batch = max(1, round(total * max(speeds) / sum(speeds)))
    return min(batch, *(device.max_batch for device in devices if device.max_batch > 0))


def dynamic_step_shares(total: int, devices: Sequence[Device]) -> dict[str, int]:
    """Divide `total` by each device's speed at a common batch size, as DyLU does (Liu et al. 2024).

    The shares are rounded to minimise the slowest device's time.

    >>> laptop, phone = Device("laptop", 0.0, 0.001, 512), Device("phone", 0.0, 0.004, 512)
    >>> dynamic_step_shares(100, [laptop, phone]), dynamic_step_shares(8, [laptop, phone])
    ({'laptop': 80, 'phone': 20}, {'laptop': 7, 'phone': 1})
    """
    batch = uniform_batch(total, devices)
    scaled_devices = [
        Device(d.name, 0.0, 1 / d.samples_per_s(batch), total if d.max_batch > 0 else 0)
        for d in devices
    ]
    return exact_shares(total, scaled_devices)


def equal_shares(total: int, devices: Sequence[Device]) -> dict[str, int]:
    """Divide `total` as equally as memory allows, and raise JobError if it does not fit.

    >>> equal_shares(100, [Device("a", 0, 0.001, 512), Device("b", 0, 0.004, 30)])
    {'a': 70, 'b': 30}
    """
    check_capacity(total, devices)
    shares = {device.name: 0 for device in devices}
    left = total
    smallest_first = sorted(devices, key=lambda d: (d.max_batch, d.name))
    for num_unserved, device in zip(range(len(devices), 0, -1), smallest_first, strict=True):
        shares[device.name] = min(device.max_batch, left // num_unserved)
        left -= shares[device.name]
    return shares


def shares_with_all(shares: Mapping[str, int], devices: Sequence[Device]) -> dict[str, int]:
    """Move a few samples from the largest shares to each device that has too few.

    >>> devices = [Device(name, 0.0, 1.0, 64) for name in "abc"]
    >>> shares_with_all({"a": 20, "b": 12, "c": 0}, devices)
    {'a': 18, 'b': 12, 'c': 2}
    """
    raised = dict(shares)
    for device in devices:
        missing = min(MIN_MEMBER_SAMPLES, device.max_batch) - raised[device.name]
        if missing > 0 and missing <= sum(max(0, n - MIN_MEMBER_SAMPLES) for n in raised.values()):
            raised[device.name] += missing
            for _ in range(missing):
                raised[max(raised, key=raised.__getitem__)] -= 1
    return raised


def step_s(shares: Mapping[str, int], devices: Sequence[Device]) -> float:
    """Return the seconds until the slowest device has finished its share.

    >>> step_s({"a": 10, "b": 0}, [Device("a", 0.5, 0.25, 64), Device("b", 9.0, 1.0, 64)])
    3.0
    """
    by_name = {device.name: device for device in devices}
    unknown = shares.keys() - by_name.keys()
    if unknown:
        raise JobError(
            f"The batch has shares for unknown devices: {', '.join(sorted(unknown))}. Share it "
            f"only among {', '.join(by_name)}."
        )
    return max((by_name[name].step_s(share) for name, share in shares.items()), default=0.0)


def _max_samples_by(device: Device, deadline_s: float, total: int) -> int:
    """Return the most samples that a device can finish by the deadline.

    The closed form is verified with `step_s`, because rounding makes it wrong if the time per
    sample is tiny.
    """
    max_samples = max(0, min(total, device.max_batch))
    guess = int(min(max_samples, max(0.0, (deadline_s - device.overhead_s) / device.per_sample_s)))
    if device.step_s(guess) <= deadline_s and (
        guess == max_samples or device.step_s(guess + 1) > deadline_s
    ):
        return guess
    return bisect_right(range(max_samples + 1), deadline_s, key=device.step_s) - 1


def batch_capacity(devices: Iterable[Device]) -> int:
    """Return the number of samples that the devices can hold together."""
    return sum(max(0, device.max_batch) for device in devices)


def check_capacity(total: int, devices: Sequence[Device]) -> None:
    """Raise JobError if the devices cannot hold a batch together."""
    check_devices(total, devices)
    if (found := batch_capacity(devices)) < total:
        raise JobError(
            f"The devices have memory for only {found} of the {total} samples in a batch. Lower "
            f"the batch size to {found}, or add a device."
        )


def check_devices(total: int, devices: Sequence[Device]) -> None:
    """Raise JobError if a batch cannot be divided among these devices at all."""
    if not devices:
        raise JobError("There is no device to train on. Add one.")
    if total < 1:
        raise JobError(f"The batch size must be at least 1, but is {total}.")
    duplicates = {name for name, num in Counter(d.name for d in devices).items() if num > 1}
    if duplicates:
        raise JobError(
            f"Several devices are named {', '.join(sorted(duplicates))}. Give each a unique name."
        )
    for device in devices:
        check_times(device)
    if all(device.max_batch < 1 for device in devices):
        raise JobError(
            "No device has memory for the model and one sample. Use a smaller model, or add a "
            "device."
        )


def check_times(device: Device) -> None:
    """Raise JobError unless a device's step times are positive and finite."""
    overhead_s = device.overhead_s
    per_sample_s = device.per_sample_s
    fits_floats = math.isfinite(device.step_s(max(1, device.max_batch)))
    if overhead_s < 0 or per_sample_s <= 0 or not fits_floats:
        raise JobError(
            f"The step time of {device.name!r} is invalid: {overhead_s} s per step and "
            f"{per_sample_s} s per sample. Both must be finite, and a sample must take more than "
            "0 s. Measure it again."
        )


def batch_s(latency_s: float, longest_s: float, num_stages: int, num_micro_batches: int) -> float:
    """Predict the seconds of a batch under the 1F1B (one forward, one backward) schedule.

    `latency_s` is one micro-batch's round trip, and `longest_s` is the longest stage or one-way
    transfer. The first stage is at most `num_stages` micro-batches ahead, and then waits for one to
    return. Even transfers that are shorter than a stage can therefore delay the next micro-batch.

    >>> batch_s(latency_s=2.0, longest_s=1.0, num_stages=2, num_micro_batches=4)
    5.0
    >>> batch_s(latency_s=3.0, longest_s=1.0, num_stages=2, num_micro_batches=4)
    7.5
    """
    return latency_s + (num_micro_batches - 1) * max(longest_s, latency_s / num_stages)


def own_batches(largest: int, devices: Sequence[Device]) -> dict[str, int]:
    """Give the fastest device a batch of this size, and slower devices smaller ones.

    A device with nearly the same speed gets the same batch, so that noise changes no batch size.

    >>> own_batches(32, (Device("a", 0.0, 1.0), Device("b", 0.0, 1.1), Device("c", 0.0, 4.0)))
    {'a': 32, 'b': 32, 'c': 11}
    """
    speeds = {each.name: each.samples_per_s(largest) for each in devices}
    top_per_s = max(speeds.values())
    batches = {}
    for device in devices:
        ratio = speeds[device.name] / top_per_s
        batch = largest
        if ratio <= SIMILAR_SPEED_RATIO:
            batch = max(MIN_MEMBER_SAMPLES, round(ratio**TIMED_SPEED_EXPONENT * largest))
        batches[device.name] = min(batch, largest, max(0, device.max_batch))
    return batches


def timed_shares(batch: int, devices: Sequence[Device]) -> dict[str, int]:
    """Divide a batch among devices whose steps need not end together.

    >>> timed_shares(64, (Device("a", 0.0, 1.0), Device("b", 48.0, 0.25)))
    {'a': 32, 'b': 32}
    """
    damped = [
        replace(each, overhead_s=0.0, per_sample_s=each.step_s(batch) ** TIMED_SPEED_EXPONENT)
        for each in devices
    ]
    return balanced_shares(batch, damped, 0.0)
