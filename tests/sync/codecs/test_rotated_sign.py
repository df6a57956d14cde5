"""Rotated signs keep an update's length and direction, whatever its values are."""

import pytest
import torch

from coterie.errors import TrainingError
from coterie.sync.codecs import ErrorFeedback, RotatedSign, quantization
from coterie.types import Layout, StepContext

SIZE = 20_000
CTX = StepContext()
NORMAL = torch.randn(SIZE, generator=torch.Generator().manual_seed(0))
UPDATES = {
    "normal": NORMAL,
    "heavy tails": NORMAL.sign() * NORMAL.abs() ** 2.5,
    "one sign": NORMAL.abs() + 3,
    "mostly zeros": NORMAL * (NORMAL.abs() > 2),
    "tiny": NORMAL * 1e-12,
}


def through(update):
    return RotatedSign().decode(RotatedSign().encode(update, CTX), update, CTX)


@pytest.mark.parametrize("name", UPDATES)
def test_an_update_arrives_at_its_full_length(name):
    update = UPDATES[name].double()
    sent = through(update)
    assert float(sent @ update / (update @ update)) == pytest.approx(1, abs=0.06)
    assert (sent - update).norm() < 0.85 * update.norm()


@pytest.mark.parametrize("name", UPDATES)
def test_the_residual_of_a_repeated_update_stays_small(name):
    update = UPDATES[name]
    feedback = ErrorFeedback(RotatedSign())
    memory = feedback.init(Layout(("w",), ((SIZE,),)), update)
    for _ in range(60):
        _, memory = feedback.update(update, memory, CTX)
    assert memory[0].double().norm() < 1.4 * update.double().norm()


def test_a_block_that_no_step_has_touched_stays_zero():
    update = torch.cat([NORMAL[:128], torch.zeros(128), NORMAL[:5]])
    assert not through(update)[128:256].any()


def test_slabs_and_autocast_do_not_change_what_a_packet_means(monkeypatch):
    packed = RotatedSign().encode(NORMAL, CTX)
    expected = RotatedSign().decode(packed, NORMAL, CTX)
    monkeypatch.setattr(quantization, "CPU_SLAB", 1024)
    with torch.autocast("cpu", torch.bfloat16):
        assert torch.equal(RotatedSign().decode(packed, NORMAL, CTX), expected)


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_an_update_that_is_not_finite_is_refused(value):
    with pytest.raises(TrainingError, match="Lower the learning rate"):
        RotatedSign().encode(torch.tensor([1.0, value]), CTX)
