"""Record-level privacy gives the same gradients on a GPU as on the CPU."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.privacy import Privacy
from coterie.tasks.supervised import Supervised
from coterie.training.record_privacy import RecordPrivacy


def test_a_private_step_needs_no_float64_on_the_device(gpu, monkeypatch):
    gpu.configure(no_float64=True)
    monkeypatch.setattr("coterie.sync.privacy.mechanism.secret_normal", lambda size: 0.0)
    torch.manual_seed(0)
    rows = TensorDataset(torch.randn(12, 3), torch.arange(12) % 2)
    task = Supervised("t", nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2)), rows, rows)

    def gradients(device):
        model = task.build().to(device)
        private = RecordPrivacy(Privacy(epsilon=2, unit="record", noise=4), task, 12, 1)
        list(private.gradients(model, 1))
        return [parameter.grad.cpu() for parameter in model.parameters()]

    torch.testing.assert_close(gradients("cuda"), gradients("cpu"))
