"""Keras models are trained as `model.fit` trains them."""

from __future__ import annotations

import copy
import functools
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import coterie
from coterie.errors import JobError
from coterie.leases import EpochPart, Lease
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.sample_order import SampleOrder
from tests.rounds.agents.conftest import Env

os.environ["KERAS_BACKEND"] = "torch"  # before keras is imported
keras = pytest.importorskip("keras", reason="needs keras: nox -s libraries installs it")

NUM, BATCH, RATE = 60, 16, 0.1
INPUTS = torch.randn(NUM, 4, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS.argmax(dim=1)
PAIRS = TensorDataset(INPUTS, LABELS)
TOKENS = torch.randint(0, 6, (NUM, 5), generator=torch.Generator().manual_seed(1))
TOKEN_PAIRS = TensorDataset(TOKENS, TOKENS % 3)
WEIGHTED = TensorDataset(INPUTS, LABELS, torch.linspace(0, 3, NUM))
layers = keras.layers


class NoisyPenalty(layers.Layer):
    """Adds a loss in its call, and noise of Keras's common generator in training."""

    def call(self, inputs: Any, training: bool = False) -> Any:
        self.add_loss(0.1 * keras.ops.mean(inputs**2))
        return inputs + keras.random.normal(inputs.shape) if training else inputs


def classifier(*inner: Any, **dense: Any) -> Any:
    """A small model; layers are made anew for each."""
    made = [make() for make in inner]
    return keras.Sequential([keras.Input((4,)), *made, layers.Dense(4, **dense)])


def tagger() -> Any:
    """A model whose first layer masks the token 0."""
    return keras.Sequential(
        [keras.Input((5,)), layers.Embedding(6, 4, mask_zero=True), layers.Dense(3)]
    )


REGULARIZED = functools.partial(
    classifier,
    functools.partial(
        layers.Dense, 8, kernel_regularizer="l2", activity_regularizer=keras.regularizers.L1(0.1)
    ),
)
MODELS: dict[str, Callable[[], Any]] = {
    "plain": classifier,
    "regularizers": REGULARIZED,
    "add_loss and noise": functools.partial(classifier, NoisyPenalty),
    "NonNeg": functools.partial(classifier, kernel_constraint="non_neg"),
    "UnitNorm": functools.partial(classifier, kernel_constraint="unit_norm"),
    "batch normalisation": functools.partial(classifier, layers.BatchNormalization),
    "seeded dropout": functools.partial(classifier, functools.partial(layers.Dropout, 0.5, seed=5)),
    "noise": functools.partial(classifier, functools.partial(layers.GaussianNoise, 0.5)),
    "masks": tagger,
    "sample weights": classifier,
}
DATA = {"masks": TOKEN_PAIRS, "sample weights": WEIGHTED}
CROSS_ENTROPY = functools.partial(keras.losses.sparse_categorical_crossentropy, from_logits=True)


def batches(num_epochs: int, seed: int) -> Iterator[list[int]]:
    """The samples of each step, as Coterie orders them."""
    order = SampleOrder(NUM, seed)
    for data_epoch in range(num_epochs):
        yield from order.batches(data_epoch, Lease(((0, NUM),), BATCH))


def arrays(data: TensorDataset, indices: Any = slice(None)) -> Any:
    return tuple(tensor.numpy() for tensor in data[indices])


def fitted(make: Callable[[], Any], data: TensorDataset, seed: int = 3, **fit: Any) -> Any:
    """What Keras's own trainer makes of a model, and its history."""
    keras.utils.set_random_seed(seed)
    model = make()
    accuracy = ["sparse_categorical_accuracy"]
    model.compile(keras.optimizers.SGD(RATE), CROSS_ENTROPY, metrics=accuracy)
    num_epochs = fit.pop("epochs", 3)
    samples = (arrays(data, batch) for batch in batches(num_epochs, seed))
    options = {"steps_per_epoch": -(-NUM // BATCH), "validation_data": arrays(data), "verbose": 0}
    return model, model.fit(samples, epochs=num_epochs, **options, **fit).history


def task_of(make: Callable[[], Any], data: TensorDataset = PAIRS) -> coterie.Supervised:
    metrics = {"sparse_categorical_accuracy": keras.metrics.sparse_categorical_accuracy}
    return coterie.Supervised("k", make, data, data, loss=CROSS_ENTROPY, metrics=metrics)


SGD = functools.partial(torch.optim.SGD, lr=RATE)


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_training_gives_what_fit_gives(name: str, tmp_path: Path) -> None:
    make, data = MODELS[name], DATA.get(name, PAIRS)
    wanted, history = fitted(make, data)
    events: list[Any] = []
    task = task_of(make, data)
    options = {"seed": 3, "runs": tmp_path, "show": events.append}
    result = coterie.train(task, SGD, BATCH, {"epochs": 3}, **options)
    net = task.build()
    net.load_state_dict(result.weights())
    for found, weight in zip(net.keras.weights, wanted.weights, strict=True):
        torch.testing.assert_close(found.value, weight.value, rtol=1e-4, atol=1e-5)
    losses = [event["loss"] for event in events if event["kind"] == "epoch"]
    assert losses == pytest.approx(history["loss"], rel=1e-4)
    assert result.summary["metrics"] == pytest.approx(
        {
            "test_loss": history["val_loss"][-1],
            "sparse_categorical_accuracy": history["val_sparse_categorical_accuracy"][-1],
        },
        rel=1e-4,
    )


def test_dropout_draws_what_keras_draws() -> None:
    """Without a seed it draws from torch's generator, from which loaders of `fit` draw as well."""
    make = functools.partial(classifier, functools.partial(layers.Dropout, 0.5))
    keras.utils.set_random_seed(3)
    model = make()
    model.compile(keras.optimizers.SGD(RATE), CROSS_ENTROPY)
    wanted = [float(model.train_on_batch(*arrays(PAIRS, batch))) for batch in batches(1, 3)]
    learner = ModelLearner(LearnerSetup(task_of(make), SGD, seed=3))
    found = [learner.step(batch) for batch in batches(1, 3)]
    assert found[0] == pytest.approx(wanted[0], rel=1e-5)
    torch.testing.assert_close(learner.model.keras.weights[0].value, model.weights[0].value)


@pytest.mark.parametrize("hands_out", [True, False])
@pytest.mark.parametrize("name", ["regularizers", "NonNeg", "UnitNorm", "masks", "sample weights"])
def test_two_agents_learn_what_keras_learns_alone(name: str, hands_out: bool) -> None:
    make, data = MODELS[name], DATA.get(name, PAIRS)
    setup = LearnerSetup(task_of(make, data), SGD, seed=3)
    group = Env.group("a", "b", setup=lambda _: setup)
    group.send(Env.membership(1, "a", "b"))
    group.send(Env.block(1, 1, 40, hands_out=hands_out))
    assert group.rounds() == [5, 5]
    keras.utils.set_random_seed(3)
    model = make()
    model.compile(keras.optimizers.SGD(RATE), CROSS_ENTROPY)
    order = SampleOrder(NUM, 3)
    for start in range(0, 40, 8):
        model.train_on_batch(*arrays(data, order.indices(0, [(start, start + 8)])))
    for worker in group.workers.values():
        for found, weight in zip(worker.learner.model.keras.weights, model.weights, strict=True):
            torch.testing.assert_close(found.value, weight.value, rtol=1e-4, atol=1e-5)


def test_saved_weights_keep_to_constraints_that_a_mean_does_not() -> None:
    setup = LearnerSetup(task_of(MODELS["UnitNorm"]), SGD, seed=3)
    group = Env.group("a", "b", setup=lambda _: setup)
    group.send(Env.membership(1, "a", "b"))
    strategy = "chain(Every(2), Reduce(), Outer(0.7, 0.9, nesterov=True))"
    group.send(Env.block(1, 1, 48, every=2, strategy=strategy))
    worker = group.workers["a"]
    norms = [
        weights["dense-kernel"].norm(dim=0)
        for weights in (
            worker.learner.weight_views(worker.global_params()),
            worker.snapshot().weights,
        )
    ]
    assert (norms[0] - 1).abs().max() > 1e-3
    torch.testing.assert_close(norms[1], torch.ones(4))


def noisy_heads() -> coterie.MultiTask:
    """Two equal tasks, each learned by an agent of its own."""
    rates = {"kernel_regularizer": keras.regularizers.L2(0.3), "momentum": 0.5}

    def head() -> Any:
        inner = layers.BatchNormalization(momentum=rates["momentum"])
        dense = layers.Dense(4, kernel_regularizer=rates["kernel_regularizer"])
        return keras.Sequential([keras.Input((6,)), inner, dense])

    def trunk() -> Any:
        return keras.Sequential([keras.Input((4,)), layers.Dense(6, kernel_regularizer="l2")])

    tasks = [coterie.Supervised(n, head, PAIRS, PAIRS, loss=CROSS_ENTROPY) for n in ("one", "two")]
    return coterie.MultiTask("both", trunk, tasks, place={"one": ["a"], "two": ["b"]})


@pytest.mark.parametrize(
    "strategy",
    ["chain(Only('trunk.*'), Reduce())", "chain(Every(1), Only('trunk.*'), Reduce(), Outer(1.0))"],
)
def test_all_agents_hold_the_heads_of_all_with_their_statistics(strategy: str) -> None:
    setup = LearnerSetup(noisy_heads(), SGD, seed=3)
    group = Env.group("a", "b", setup=lambda _: setup)
    group.send(Env.membership(1, "a", "b"))
    parts = (EpochPart(NUM, {"a": 1}), EpochPart(2 * NUM, {"b": 1}))
    spans, shares = ((0, 24), (NUM, NUM + 24)), {"a": 8, "b": 8}
    options = {"spans": spans, "shares": shares, "parts": parts, "strategy": strategy}
    group.send(Env.block(1, 1, 0, **options))
    assert group.rounds() == [3, 3]
    alone = ModelLearner(setup)
    order = group.workers["a"].sample_order
    stops = tuple(part.stop for part in parts)
    for start in range(0, 24, 8):
        positions = ((start, start + 8), (NUM + start, NUM + start + 8))
        alone.step(order.indices(0, positions, stops))
    wanted = alone.weights()
    for worker in group.workers.values():
        for name, found in worker.learner.weights().items():
            torch.testing.assert_close(found, wanted[name], rtol=1e-4, atol=1e-5, msg=name)


def test_names_modes_and_copies_are_as_torch_has_them() -> None:
    make = functools.partial(
        classifier,
        layers.BatchNormalization,
        lambda: layers.TorchModuleWrapper(nn.BatchNorm1d(4), output_shape=(None, 4)),
        functools.partial(layers.Dropout, 0.5),
    )
    first, second = coterie.KerasNet(make()), coterie.KerasNet(make())
    assert list(first.state_dict()) == list(second.state_dict())
    assert {"batch_normalization-moving_mean", "torch_0-running_mean"} <= {
        name for name, _ in first.named_buffers()
    }
    second.load_state_dict(first.state_dict())
    first.eval(), second.eval()
    assert torch.equal(first(INPUTS), second(INPUTS))
    assert torch.equal(first(INPUTS), first.keras(INPUTS, training=False))
    twin = copy.deepcopy(first)
    assert list(twin.state_dict()) == list(first.state_dict())
    assert torch.equal(twin(INPUTS), first(INPUTS))
    with torch.no_grad():
        next(p for p in twin.parameters() if p.requires_grad).add_(1)
    assert not torch.equal(twin(INPUTS), first(INPUTS))
    assert not torch.equal(first.train()(INPUTS), first(INPUTS))  # dropout is at work
    assert first.to(torch.float64).to(torch.float32).keras.weights[0].value is first.get_parameter(
        "batch_normalization-gamma"
    )


@pytest.mark.parametrize("is_class", [True, False])
def test_losses_and_metrics_mean_what_keras_means(is_class: bool) -> None:
    of_class = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    metrics = {
        "whole": keras.metrics.SparseCategoricalAccuracy(),
        "each": keras.metrics.sparse_categorical_accuracy,
        "torch": lambda scores, labels: (scores.argmax(1) == labels).double().mean(),
    }
    loss = of_class if is_class else CROSS_ENTROPY
    task = coterie.Supervised("k", classifier, PAIRS, PAIRS, loss=loss, metrics=metrics)
    model = task.build().eval()
    batch = task.fetch(range(10))
    wanted = nn.functional.cross_entropy(model(batch.data[0]), batch.data[1])
    assert task.loss(model, batch).item() == pytest.approx(wanted.item(), rel=1e-5)
    scores = task.score(model)
    assert scores["whole"] == pytest.approx(scores["torch"])
    assert scores["each"] == pytest.approx(scores["torch"])


def half_precision() -> Any:
    keras.config.set_dtype_policy("mixed_float16")
    try:
        return classifier()
    finally:
        keras.config.set_dtype_policy("float32")


class WithOwnStep(keras.Model):  # type: ignore[misc]
    def train_step(self, data: Any) -> Any: ...


def own_step() -> Any:
    inputs = keras.Input((4,))
    return WithOwnStep(inputs, layers.Dense(4)(inputs))


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: keras.Sequential([layers.Dense(4)]), "is not built"),
        (own_step, r"WithOwnStep overrides train_step\(\), which Coterie would not call"),
        (half_precision, "needs Keras's loss scaling"),
    ],
)
def test_what_only_its_own_trainer_does_is_refused(make: Any, reason: str, tmp_path: Path) -> None:
    with pytest.raises(JobError, match=reason):
        coterie.train(task_of(make), SGD, BATCH, {"steps": 1}, runs=tmp_path)


@pytest.mark.parametrize("reduction", ["sum", "none", None])
def test_a_loss_that_is_no_mean_is_refused(reduction: str | None) -> None:
    loss = keras.losses.SparseCategoricalCrossentropy(reduction=reduction)
    with pytest.raises(JobError, match=f"has reduction='{str(reduction).lower()}'"):
        coterie.Supervised("k", classifier, PAIRS, PAIRS, loss=loss)


class Recorder(keras.callbacks.Callback):  # type: ignore[misc]
    """Records each call, with the figures that Coterie computes too."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[Any] = []

    def record(self, hook: str, at: int | None, logs: Any) -> None:
        names = ("loss", "val_loss", "val_sparse_categorical_accuracy", "learning_rate")
        figures = {name: value for name, value in (logs or {}).items() if name in names}
        self.calls.append((hook, at, {name: float(value) for name, value in figures.items()}))

    def on_train_begin(self, logs: Any = None) -> None:
        self.record("train begins", None, logs)

    def on_train_end(self, logs: Any = None) -> None:
        self.record("train ends", None, logs)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self.record("epoch begins", epoch, logs)

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self.record("epoch ends", epoch, logs)

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        self.record("batch begins", batch, logs)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.record("batch ends", batch, logs)


def callbacks_of(folder: Path) -> list[Any]:
    """A rate that soon is too high, and callbacks that react to it by the model's scores."""
    accuracy = "val_sparse_categorical_accuracy"
    file = str(folder / "best.weights.h5")
    folder.mkdir()
    return [
        keras.callbacks.LearningRateScheduler(lambda epoch, rate: 300.0 if epoch == 4 else rate),
        keras.callbacks.ReduceLROnPlateau(patience=1),
        keras.callbacks.ModelCheckpoint(
            file, accuracy, save_best_only=True, save_weights_only=True
        ),
        keras.callbacks.EarlyStopping(patience=3, restore_best_weights=True),
        Recorder(),
    ]


def test_callbacks_are_called_as_fit_calls_them(tmp_path: Path) -> None:
    wanted, ours = callbacks_of(tmp_path / "wanted"), callbacks_of(tmp_path / "ours")
    model, _ = fitted(classifier, PAIRS, epochs=40, callbacks=wanted)
    show = coterie.KerasCallbacks(ours)
    options = {"seed": 3, "runs": tmp_path / "runs", "show": show}
    result = coterie.train(task_of(classifier), SGD, BATCH, {"epochs": 40}, **options)
    for found, call in zip(ours[-1].calls, wanted[-1].calls, strict=True):
        assert found == (*call[:2], pytest.approx(call[2], rel=1e-4))
    assert ours[-2].stopped_epoch == wanted[-2].stopped_epoch > 0
    assert result.exit_code == 130
    for name, weight in zip(("dense-kernel", "dense-bias"), model.weights, strict=True):
        torch.testing.assert_close(result.weights()[name], weight.value, rtol=1e-4, atol=1e-5)
    best = ours[-2].best
    assert result.summary["metrics"]["test_loss"] == pytest.approx(best, rel=1e-4)
    for kind in ("wanted", "ours"):
        model.load_weights(tmp_path / kind / "best.weights.h5")
        saved = model.weights[0].value.clone() if kind == "wanted" else saved  # noqa: F821
    torch.testing.assert_close(model.weights[0].value, saved, rtol=1e-4, atol=1e-5)
