"""Stable shares rule out replanning, so only loops that may carry state should ask for them."""

import pytest
import torch
from torch.utils.data import DataLoader

from tests.support import framework_threads as shared
from tests.support.shared_losses import NUM_SAMPLES, STEP_SIZE, run_shared

pytestmark = pytest.mark.filterwarnings("ignore")
separate_threads = shared.separate_threads


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_recurrent_model_needs_stable_shares_only_without_shuffling(shuffle):
    requests = set()

    def train(me):
        accelerator = shared.accelerate.Accelerator(cpu=True)
        model = torch.nn.GRUCell(3, 2)
        for parameter in model.parameters():
            torch.nn.init.constant_(parameter, 0.1)
        optimizer = torch.optim.SGD(model.parameters(), shared.RATE)
        samples = torch.ones(NUM_SAMPLES, 3)
        loader = DataLoader(samples, STEP_SIZE, shuffle, generator=torch.Generator())
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for x in loader:
            accelerator.backward(model(x).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        requests.add(me.things.needs_stable_shares)

    run_shared(train)
    assert requests == {not shuffle}
