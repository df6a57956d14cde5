"""The agents' updates give the ratio of a gradient's signal to its noise."""

import pytest
import torch

from coterie.planner.cost.member_trust import UpdateNorms
from coterie.planner.cost.noise_scale import signal_to_noise


@pytest.mark.parametrize("error", [0.0, 2.0])
def test_the_error_of_compression_is_not_taken_for_signal(error):
    noise = torch.randn(10, 400_000, generator=torch.Generator().manual_seed(0))
    updates = 0.25 * noise[0] + noise[1:9]
    agreed = updates.mean(0) + error * noise[9] / 8**0.5
    norms = [
        UpdateNorms(float(own @ own), float(agreed @ agreed), float(own @ agreed), 4, 1 / 8)
        for own in updates
    ]
    assert signal_to_noise(norms) == pytest.approx(8 * 0.25**2, abs=0.08)
