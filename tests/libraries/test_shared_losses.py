"""Twenty losses give the plain weights with Trainer, Accelerate and Lightning."""

from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from tests.support.framework_threads import RATE, accelerate, arguments, lightning, transformers
from tests.support.framework_threads import separate_threads as separate_threads
from tests.support.losses import LOSSES, make_model, make_samples, with_labels
from tests.support.shared_losses import (
    NUM_SAMPLES,
    STEP_SIZE,
    RunningPeak,
    assert_exact,
    hardest,
    may_cut,
    run_shared,
    weights_of,
)

pytestmark = pytest.mark.filterwarnings("ignore")


def with_accelerate(loss, samples, accumulate, me):
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=accumulate)
    model, loader = make_model(), DataLoader(samples, STEP_SIZE // accumulate)
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for at, (x, y) in enumerate(loader):
        with accelerator.accumulate(model):
            accelerator.backward(loss(model(x), y, at // accumulate))
            optimizer.step()
            optimizer.zero_grad()
    return weights_of(model)


def with_lightning(loss, samples, accumulate, me):
    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return loss(self.net(batch[0]), batch[1], self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), RATE)

    module = Module()
    module.net = make_model()
    trainer = lightning.Trainer(
        accelerator="cpu", max_epochs=1, accumulate_grad_batches=accumulate, barebones=True
    )
    trainer.fit(module, DataLoader(samples, STEP_SIZE // accumulate))
    return weights_of(module)


def with_trainer(loss, samples, accumulate, me):
    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, num_items_in_batch=None):
            return loss(model(inputs["x"]), inputs["y"], self.state.global_step)

    model, rows = make_model(), [{"x": x, "y": y} for x, y in samples]
    Trainer(model, arguments(accumulate), train_dataset=rows).train()
    return weights_of(model)


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("script", [with_accelerate, with_lightning, with_trainer])
def test_twenty_losses_are_exact(script, name, accumulate):
    x, y = make_samples(NUM_SAMPLES)
    loss, y = with_labels(name, y)
    is_divided = script is not with_trainer or may_cut(name, accumulate)
    assert_exact(partial(script, loss, TensorDataset(x, y), accumulate), is_divided)


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("script", [with_accelerate, with_lightning, with_trainer])
def test_every_agent_has_the_plain_losses_and_buffers(script, accumulate, monkeypatch):
    plain_model, samples = make_model, TensorDataset(*make_samples(NUM_SAMPLES))
    monkeypatch.setitem(
        globals(), "make_model", lambda: plain_model().insert(1, torch.nn.BatchNorm1d(5))
    )
    monkeypatch.setitem(globals(), "weights_of", torch.nn.Module.state_dict)

    def train(me):
        losses = []

        def loss(outputs, targets, step):
            losses.append(hardest(outputs, targets))
            return losses[-1]

        # Trainer's loss is also called to find out how it is normalised.
        return script(loss, samples, accumulate, me), losses[-8 if script is with_trainer else 0 :]

    assert_exact(train, may_cut=script is not with_trainer)


def test_a_loss_may_use_what_get_batch_samples_has_seen_of_its_step():
    class Trainer(transformers.Trainer):
        def get_batch_samples(self, *args):
            batches, num_items = super().get_batch_samples(*args)
            self.step_total = sum(float(batch["x"].square().sum()) for batch in batches)
            return batches, num_items

        def compute_loss(self, model, inputs, num_items_in_batch=None):
            share = float(inputs["x"].square().sum()) / self.step_total
            return share * LOSSES["mse"](model(inputs["x"]), inputs["y"], 0)

    def train(me):
        model, rows = make_model(), [{"x": x, "y": y} for x, y in samples]
        Trainer(model, arguments(3), train_dataset=rows).train()
        return weights_of(model)

    samples = TensorDataset(*make_samples(NUM_SAMPLES))
    assert_exact(train, may_cut=False)


def test_a_trainer_may_clip_only_the_parameters_that_have_gradients():
    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, num_items_in_batch=None):
            return LOSSES["mse"](model(inputs["x"]), inputs["y"], 0)

        def _clip_grad_norm(self, model):
            used = [each for each in model.parameters() if each.grad is not None]
            return self.accelerator.clip_grad_norm_(used, self.args.max_grad_norm)

    def train(me):
        model, rows = make_model(), [{"x": x, "y": y} for x, y in samples]
        model.unused = torch.nn.Parameter(torch.ones(1))  # Weight decay must leave it alone.
        settings = arguments(1)
        settings.max_grad_norm = 0.1
        optimizer = torch.optim.SGD(model.parameters(), RATE, weight_decay=0.1)
        Trainer(model, settings, train_dataset=rows, optimizers=(optimizer, None)).train()
        return weights_of(model)

    samples = TensorDataset(*make_samples(NUM_SAMPLES))
    assert_exact(train, may_cut=True)


@pytest.mark.parametrize("script", [with_trainer, with_accelerate])
def test_buffers_that_training_changes_are_those_of_one_machine(script, monkeypatch):
    plain_model, samples = make_model, TensorDataset(*make_samples(NUM_SAMPLES))
    monkeypatch.setitem(globals(), "make_model", lambda: plain_model().append(RunningPeak()))
    monkeypatch.setitem(globals(), "weights_of", torch.nn.Module.state_dict)
    train = partial(script, LOSSES["mse"], samples, 3)
    expected, ((first, _), _) = train(None), run_shared(train, exact=False)
    torch.testing.assert_close(first.result, expected)
    assert not first.warnings


@pytest.mark.parametrize("loss", [hardest, torch.nn.functional.mse_loss])
def test_lightning_logs_the_plain_metrics_of_an_epoch(loss):
    class Module(lightning.LightningModule):
        def training_step(self, batch):
            value, log = (
                loss(self.net(batch[0]), batch[1]),
                partial(self.log, on_step=False, on_epoch=True),
            )
            is_filler = not self.trainer.strategy.fit.is_counted if self.is_shared else False
            log("mean", value * torch.nan if is_filler else value)
            log("max", 99.0 if is_filler else batch[1].max(), reduce_fx="max")
            log("sum", float(len(batch[0])), reduce_fx="sum")
            return value

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), RATE)

    def train(me):
        module = Module()
        module.net, module.is_shared = make_model(), me is not None
        off = dict.fromkeys(
            ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
        )
        trainer = lightning.Trainer(
            accelerator="cpu", max_epochs=1, accumulate_grad_batches=3, **off
        )
        trainer.fit(module, DataLoader(TensorDataset(*make_samples(NUM_SAMPLES)), STEP_SIZE // 3))
        return trainer.callback_metrics

    assert_exact(train, may_cut=True)


def make_language_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=16, num_hidden_layers=1, initializer_range=0.3, **sizes
    )
    return transformers.LlamaForCausalLM(config)


TEXTS = [torch.arange(n, n + 2 + n % 5) % 15 + 1 for n in range(NUM_SAMPLES)]


def pad(rows):
    tokens = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)
    return {"input_ids": tokens, "labels": tokens.masked_fill(tokens == 0, -100)}


@pytest.mark.parametrize("penalty", [0.0, 0.1])
def test_the_token_loss_of_trainer_is_cut_unless_a_term_is_added(penalty):
    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, num_items_in_batch=None):
            loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
            return loss + penalty * outputs.logits.square().mean() if penalty else loss

    def train(me):
        Trainer(model := make_language_model(), arguments(3), pad, TEXTS).train()
        return weights_of(model)

    assert_exact(train, may_cut=not penalty)


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 3])
def test_the_own_loss_of_a_language_model_is_cut(accumulate):
    def train(me):
        accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=accumulate)
        model = make_language_model()
        loader = DataLoader(TEXTS, STEP_SIZE // accumulate, collate_fn=pad)
        optimizer = torch.optim.SGD(model.parameters(), RATE)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                optimizer.step()
                optimizer.zero_grad()
        return weights_of(model)

    assert_exact(train, may_cut=True)
