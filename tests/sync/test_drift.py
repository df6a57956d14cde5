"""Sketches tell rounding from divergence, for any size and precision of a tensor."""

import math

import pytest
import torch

from coterie.sync.drift import DriftMonitor, Replica, decode_sketch
from coterie.training import sketches
from coterie.training.checksums import digest_of
from coterie.training.sketches import sketch_of


def model(dtype=torch.float32):
    """Return a matrix, a constant vector, a tiny scalar, zeros, an empty tensor and a vector."""
    draw = torch.Generator().manual_seed(0)
    matrix, vector = (0.05 * torch.randn(size, generator=draw) for size in ((70, 50), (9,)))
    rest = torch.ones(2048), torch.tensor(1e-7), torch.zeros(5), torch.zeros(0)
    return [each.to(dtype) for each in (matrix, *rest, vector)]


def changed(index, change, dtype=torch.float32):
    tensors = model(dtype)
    tensors[index] = change(tensors[index])
    return tensors


def judge(*models, monitor=None, is_exact=False):
    replicas = [Replica(digest_of(each), None if is_exact else sketch_of(each)) for each in models]
    verdict = (monitor or DriftMonitor()).judge(dict(zip("abcd", replicas, strict=False)))
    return verdict._replace(tensors=tuple(verdict.tensors))


def next_up(values):
    return values.nextafter(torch.full_like(values, math.inf))


def with_first(value):
    return lambda each: each.flatten().index_fill(0, torch.tensor(0), value).view_as(each)


def test_the_last_bit_is_drift_with_sketches_and_divergence_without():
    assert judge(model(), changed(0, next_up))[:4] == ("a", (), ("b",), ())
    assert judge(model(), changed(0, next_up), is_exact=True).diverged == ("b",)


@pytest.mark.parametrize("is_exact", [False, True])
@pytest.mark.parametrize("index", [0, 1, 5])
def test_a_tensor_that_is_scaled_slightly_has_diverged(index, is_exact):
    scaled = changed(index, lambda each: each * 1.001)
    assert judge(model(), scaled, is_exact=is_exact).diverged == ("b",)


@pytest.mark.parametrize(
    "change", [torch.neg, lambda each: each.flip(0), lambda each: each.t().reshape(70, 50)]
)
def test_a_change_that_keeps_the_norm_has_diverged(change):
    assert judge(model(), changed(0, change)).diverged == ("b",)


def test_only_the_tensors_that_have_drifted_far_are_copied():
    other = changed(1, lambda each: each * (1 + 3e-5))
    other[0] = next_up(other[0])
    assert judge(model(), other)[:4] == ("a", (), ("b",), (1,))


@pytest.mark.parametrize("index", [2, 3])
def test_tensors_near_zero_are_copied_and_diverge_only_by_a_real_amount(index):
    assert judge(model(), changed(index, lambda each: each + 1e-8))[1:4] == ((), ("b",), (index,))
    assert judge(model(), changed(index, lambda each: each + 1e-5)).diverged == ("b",)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_tolerance_follows_the_precision(dtype):
    assert judge(model(dtype), changed(5, next_up, dtype))[1:4] == ((), ("b",), (5,))
    assert judge(model(dtype), changed(5, lambda each: each * 1.1, dtype)).diverged == ("b",)


@pytest.mark.parametrize("value", [math.nan, -math.inf, 3e38])
def test_invalid_values_diverge_unless_all_replicas_have_them(value):
    assert judge(changed(0, with_first(value)), model())[:2] == ("b", ("a",))
    one, other = (changed(0, with_first(value)) for _ in range(2))
    other[5] = next_up(other[5])
    assert not judge(one, other).diverged
    other[0] = other[0] * 1.001
    assert judge(one, other).diverged == ("b",)


def test_the_majority_is_found_although_all_digests_differ():
    scaled = changed(0, lambda each: each * 1.001)
    assert judge(scaled, model(), changed(5, next_up))[:3] == ("b", ("a",), ("c",))


def test_other_parameters_or_an_invalid_sketch_have_diverged():
    assert judge(model(), model()[:2]).diverged == ("b",)
    replicas = {"a": Replica(1, "AAAA"), "b": Replica(2, sketch_of(model()))}
    assert DriftMonitor().judge(replicas)[:2] == ("b", ("a",))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.complex64])
def test_a_distance_is_estimated_alike_with_any_slab_size(monkeypatch, dtype):
    one, noise = torch.randn(2, 9000, dtype=dtype, generator=torch.Generator().manual_seed(0))
    (own,) = decode_sketch(sketch_of([one]))
    monkeypatch.setattr(sketches, "CPU_SLAB", 2048)
    same, other = decode_sketch(sketch_of([one, one + 1e-4 * noise]))
    assert own.distance(same) < 1e-6 * own.norm
    assert 0.5 < own.distance(other) / float(1e-4 * noise.norm()) < 2


def test_like_platforms_are_compared_exactly_unless_they_keep_differing():
    monitor = DriftMonitor()
    needs = []
    for is_equal in (True, False, True, False, False, True):
        other = model() if is_equal else changed(0, next_up)
        judge(model(), other, monitor=monitor, is_exact=not monitor.needs_sketches(["x", "x"]))
        needs.append(monitor.needs_sketches(["x", "x"]))
    assert needs == [False, True, False, True, True, True]
    assert DriftMonitor().needs_sketches(["x", "y"])


def test_a_drift_that_keeps_recurring_is_copied_with_one_warning():
    monitor = DriftMonitor()
    factors = (1.001, 1.001, 1.001, 1.002, 1.1)
    found = [judge(model(), changed(0, lambda t, f=f: t * f), monitor=monitor) for f in factors]
    assert [bool(each.diverged) for each in found] == [True, True, False, False, True]
    assert [each.tensors for each in found[2:4]] == [(0,), (0,)]
    assert [bool(each.warning) for each in found] == [False, False, True, False, False]
