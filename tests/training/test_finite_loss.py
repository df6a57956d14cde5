"""A loss that is not finite names its step."""

from __future__ import annotations

import pytest
import torch

from coterie.errors import NonFiniteError
from coterie.training.backward_passes import finite_value


@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
def test_a_loss_that_is_not_finite_is_refused(value: float) -> None:
    assert finite_value(torch.tensor(0.5), 3) == 0.5
    with pytest.raises(NonFiniteError, match="at step 3"):
        finite_value(torch.tensor(value), 3)
