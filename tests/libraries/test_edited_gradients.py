"""Under --exact, scripts that edit gradients get the plain weights with every framework."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset

from tests.support import framework_threads as shared
from tests.support.gradient_edits import EDITS, HOOKS, clip
from tests.support.losses import make_model, make_samples
from tests.support.shared_losses import NUM_SAMPLES, assert_exact, weights_of

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.slow]
separate_threads = shared.separate_threads
SAMPLES = TensorDataset(*make_samples(NUM_SAMPLES))


def with_accelerate(edit, me, make_model=make_model):
    accelerator = shared.accelerate.Accelerator(cpu=True, gradient_accumulation_steps=3)
    optimizer = torch.optim.SGD((model := make_model()).parameters(), shared.RATE)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(SAMPLES, 4))
    for x, y in loader:
        with accelerator.accumulate(model):
            accelerator.backward(F.mse_loss(model(x), y))
            edit(model)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.2)
            optimizer.step()
            optimizer.zero_grad()
    return weights_of(model)


def with_lightning(edit, me, make_model=make_model):
    class Module(shared.lightning.LightningModule):
        on_after_backward = edit

        def training_step(self, batch):
            return F.mse_loss(self.net(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), shared.RATE)

    module, options = Module(), {"accumulate_grad_batches": 3, "gradient_clip_val": 0.2}
    module.net = make_model()
    trainer = shared.lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True, **options)
    trainer.fit(module, DataLoader(SAMPLES, 4))
    return weights_of(module)


def with_trainer(edit, me, make_model=make_model):
    class Trainer(shared.transformers.Trainer):
        def compute_loss(self, model, inputs, num_items_in_batch=None):
            return F.mse_loss(model(inputs["x"]), inputs["y"])

        def training_step(self, model, *arguments):
            loss = super().training_step(model, *arguments)
            edit(model)
            return loss

    model, rows = make_model(), [{"x": x, "y": y} for x, y in SAMPLES]
    Trainer(model, shared.arguments(3), train_dataset=rows).train()
    return weights_of(model)


def read(model):
    return sum(parameter.grad.norm() for parameter in model.parameters())


@pytest.mark.parametrize("edit", [*EDITS, clip, read])
@pytest.mark.parametrize("script", [with_accelerate, with_lightning, with_trainer])
def test_an_edit_after_every_micro_batch_is_exact(script, edit):
    assert_exact(partial(script, edit), may_cut=edit is read and script is with_trainer)


@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("script", [with_accelerate, with_lightning, with_trainer])
def test_a_hook_of_the_backward_pass_is_exact(script, hook):
    train = partial(script, lambda model: None, make_model=lambda: hook(make_model()))
    assert_exact(train, may_cut=False)
