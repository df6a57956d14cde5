"""Two agents learn what plain PyTorch learns, whatever the model and the optimizer.

Every case runs as a job and as a script's own loop, on unequal shares of each batch.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from coterie.cluster.transport.control import messages
from coterie.scripts.user_loop.batches.prefetch import fetch_batch
from coterie.scripts.user_loop.batches.shared_loader import SharedLoader
from coterie.scripts.user_loop.dry_run import setup_from_script
from coterie.scripts.user_loop.loop import ScriptLoop, SharedOptimizer
from coterie.scripts.user_loop.steps.script_calls import take_over_clipping
from coterie.scripts.user_loop.wrappers import PreparedObjects
from coterie.sync import fragments
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.sample_order import SampleOrder

NUM_SAMPLES, BATCH, NUM_EPOCHS = 40, 8, 2
GENERATOR = torch.Generator().manual_seed(2)
INPUTS = torch.randn(NUM_SAMPLES, 4, generator=GENERATOR, dtype=torch.float64)
SAMPLES = TensorDataset(INPUTS, INPUTS.sin().sum(1, keepdim=True))
Loss = Callable[[Tensor, Tensor], Tensor]
Optimizers = Callable[[Iterable[nn.Parameter]], optim.Optimizer]


class Net(nn.Module):
    """A stem, a part that each kind of model has in its own way, and a head."""

    def __init__(self) -> None:
        super().__init__()
        self.stem, self.head = nn.Linear(4, 4), nn.Linear(4, 1)

    def middle(self, x: Tensor) -> Tensor:
        return x

    def forward(self, x: Tensor) -> Tensor:
        x = x.to(self.head.weight.dtype)
        return self.head(self.middle(torch.tanh(self.stem(x))))


class Sparse(Net):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(9, 4, sparse=True)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(torch.tanh(self.table((x[:, 0] * 2 + 4).long().clamp(0, 8))))


class OnlySparse(Sparse):
    def __init__(self) -> None:
        super().__init__()
        self.head.requires_grad_(False)
        self.stem.requires_grad_(False)


class Complex(Net):
    def __init__(self) -> None:
        super().__init__()
        self.waves = nn.Linear(4, 3, dtype=torch.complex128)
        self.head = nn.Linear(3, 1)

    def middle(self, x: Tensor) -> Tensor:
        return self.waves(x.to(torch.complex128)).abs()


class ChannelsLast(Net):
    def __init__(self) -> None:
        super().__init__()
        self.conv, self.idle = nn.Conv2d(2, 4, 2), nn.Conv2d(2, 4, 2)
        self.to(memory_format=torch.channels_last)

    def middle(self, x: Tensor) -> Tensor:
        image = torch.stack([x, x.square()], 1).view(-1, 2, 2, 2)
        return self.conv(image.contiguous(memory_format=torch.channels_last)).flatten(1)


class Tied(Net):
    def __init__(self) -> None:
        super().__init__()
        self.again = nn.Linear(4, 4)
        self.again.weight = self.stem.weight

    def middle(self, x: Tensor) -> Tensor:
        return torch.tanh(self.again(x))


class Frozen(Net):
    def __init__(self) -> None:
        super().__init__()
        self.stem.requires_grad_(False)


class Unused(Net):
    def __init__(self) -> None:
        super().__init__()
        self.idle = nn.Linear(4, 2)


class SometimesUsed(Unused):
    """Each agent lacks a gradient now and then, since its samples do not use the layer."""

    def middle(self, x: Tensor) -> Tensor:
        mask = x[:, 0] > 0.5
        if not mask.any():
            return x
        return x + torch.where(mask, self.idle(x).sum(1), 0.0)[:, None]


class Checkpointed(Net):
    def middle(self, x: Tensor) -> Tensor:
        for _ in range(3):
            x = checkpoint(lambda x: torch.tanh(self.stem(x)), x, use_reentrant=True)
        return x


def compiled() -> nn.Module:
    model = Net()
    model.compile(backend="eager")
    return model


MODELS: dict[str, Callable[[], nn.Module]] = {
    "dense": Net,
    "sparse": Sparse,
    "only-sparse": OnlySparse,
    "complex": Complex,
    "channels-last": ChannelsLast,
    "tied": Tied,
    "frozen": Frozen,
    "unused": Unused,
    "sometimes-used": SometimesUsed,
    "checkpointed": Checkpointed,
    "compiled": compiled,
}
SGD = partial(optim.SGD, lr=0.1)
MOMENTUM = partial(SGD, momentum=0.9, weight_decay=0.1)
ADAMW = partial(optim.AdamW, lr=0.02, weight_decay=0.5)
CASES: dict[str, tuple[str, Optimizers]] = {
    "dense SGD": ("dense", SGD),
    "dense Nesterov": ("dense", partial(MOMENTUM, nesterov=True)),
    "dense SGD maximize": ("dense", partial(SGD, lr=1e-3, maximize=True)),
    "dense SGD fused": ("dense", partial(MOMENTUM, fused=True)),
    "dense SGD foreach": ("dense", partial(MOMENTUM, foreach=True)),
    "dense Adam": ("dense", partial(optim.Adam, lr=0.02)),
    "dense Adam amsgrad": ("dense", partial(optim.Adam, lr=0.02, amsgrad=True)),
    "dense Adam fused": ("dense", partial(optim.Adam, lr=0.02, fused=True)),
    "dense AdamW": ("dense", ADAMW),
    "dense Adamax": ("dense", partial(optim.Adamax, lr=0.02)),
    "dense NAdam": ("dense", partial(optim.NAdam, lr=0.02, decoupled_weight_decay=True)),
    "dense RAdam": ("dense", partial(optim.RAdam, lr=0.02)),
    "dense Adagrad": ("dense", partial(optim.Adagrad, lr=0.1, lr_decay=0.1)),
    "dense Adadelta": ("dense", optim.Adadelta),
    "dense RMSprop": ("dense", partial(optim.RMSprop, lr=0.01, centered=True, momentum=0.5)),
    "dense Rprop": ("dense", partial(optim.Rprop, lr=0.01)),
    "dense ASGD": ("dense", partial(optim.ASGD, lr=0.1, t0=3)),
    "dense Adafactor": ("dense", partial(optim.Adafactor, lr=0.05)),
    "sparse SGD": ("sparse", SGD),
    "sparse Adagrad": ("sparse", partial(optim.Adagrad, lr=0.1)),
    "only-sparse SparseAdam": ("only-sparse", partial(optim.SparseAdam, lr=0.05)),
    "complex SGD": ("complex", MOMENTUM),
    "complex Adam": ("complex", partial(optim.Adam, lr=0.02)),
    "complex AdamW foreach": ("complex", partial(ADAMW, foreach=True)),
    "channels-last SGD fused": ("channels-last", partial(MOMENTUM, fused=True)),
    "channels-last AdamW fused": ("channels-last", partial(ADAMW, fused=True)),
    "channels-last RMSprop": ("channels-last", partial(optim.RMSprop, lr=0.01)),
    "tied SGD": ("tied", MOMENTUM),
    "tied AdamW": ("tied", ADAMW),
    "frozen SGD": ("frozen", MOMENTUM),
    "frozen AdamW": ("frozen", ADAMW),
    "unused SGD": ("unused", MOMENTUM),
    "unused AdamW": ("unused", ADAMW),
    "unused Adafactor": ("unused", partial(optim.Adafactor, lr=0.05, weight_decay=0.5)),
    "sometimes-used SGD": ("sometimes-used", MOMENTUM),
    "sometimes-used AdamW": ("sometimes-used", ADAMW),
    "dense Muon": (
        "dense",
        lambda parameters: optim.Muon([p for p in parameters if p.dim() == 2], lr=0.01),
    ),
    "checkpointed SGD": ("checkpointed", SGD),
    "checkpointed Adam": ("checkpointed", partial(optim.Adam, lr=0.02)),
    "compiled SGD": ("compiled", MOMENTUM),
    "compiled AdamW": ("compiled", ADAMW),
}
TOLERANCES = {torch.float64: 1e-9, torch.float32: 1e-4, torch.bfloat16: 0.1, torch.float16: 0.02}


def build(kind: str, dtype: torch.dtype = torch.float64) -> nn.Module:
    torch.manual_seed(3)
    model = MODELS[kind]()
    return model if kind == "complex" and dtype != torch.float64 else _cast(model, dtype)


def _cast(model: nn.Module, dtype: torch.dtype) -> nn.Module:
    with torch.no_grad():
        for parameter in model.parameters():
            if not parameter.is_complex():
                parameter.data = parameter.data.to(dtype)
    return model


def mse(outputs: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.mse_loss(outputs.float() if outputs.itemsize < 4 else outputs, targets)


Script = Callable[[nn.Module, Any, Any], None]


def train(model: nn.Module, optimizer: Any, loader: Any) -> None:
    """The ordinary loop."""
    for _ in range(NUM_EPOCHS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            mse(model(inputs), targets).backward()
            optimizer.step()


class SameBatches:
    """The batches that all agents see together."""

    def __init__(self) -> None:
        self.epochs = iter(range(NUM_EPOCHS))

    def __iter__(self) -> Iterator[Any]:
        order = SampleOrder(NUM_SAMPLES, 0).indices(next(self.epochs), [(0, NUM_SAMPLES)])
        loader = DataLoader(SAMPLES, BATCH)
        return (fetch_batch(loader, order[a : a + BATCH]) for a in range(0, NUM_SAMPLES, BATCH))


def learn_alone(model: nn.Module, optimizer: Any, script: Script = train) -> dict[str, Tensor]:
    script(model, optimizer, SameBatches())
    return model.state_dict()


def run_blocks(env: Any, group: Any, is_script: bool, **given: Any) -> None:
    """All epochs, in which a learns from five samples of each batch and b from three."""
    num = NUM_SAMPLES // BATCH
    for data_epoch in range(NUM_EPOCHS):
        if is_script:
            group.send(messages.OfferEpoch(group_version=1, data_epoch=data_epoch))
        fields = {"spans": ((0, NUM_SAMPLES),), "data_epoch": data_epoch, **given}
        group.send(env.block(1, num * data_epoch + 1, NUM_SAMPLES, **fields))
    if is_script:
        group.send(messages.OfferEpoch(group_version=1, data_epoch=NUM_EPOCHS))


def learn_as_job(
    env: Any, make: Callable[[], nn.Module], optimizer: Optimizers, **given: Any
) -> list[dict[str, Tensor]]:
    task = Supervised("t", make, SAMPLES, SAMPLES, loss=mse)
    group = env.group("a", "b", setup=lambda name: LearnerSetup(task, optimizer))
    group.send(env.membership(1, "a", "b"))
    run_blocks(env, group, is_script=False, **given)
    return [worker.learner.weights() for worker in group.workers.values()]


def learn_in_loops(
    env: Any,
    make: Callable[[], nn.Module],
    optimizer: Optimizers,
    script: Any = train,
    has_weights: bool = False,
    **given: Any,
) -> list[dict[str, Tensor]]:
    loops, scripts = {}, {}

    def setup(name: str) -> LearnerSetup:
        model = make()
        inner, loader = optimizer(model.parameters()), DataLoader(SAMPLES, BATCH)
        loops[name] = loop = ScriptLoop(model, inner, BATCH)
        shared = SharedLoader(loader, loop, loop.handoff._requests.get, "cpu")
        own_script = partial(script, loop.weigh) if has_weights else script
        scripts[name] = partial(own_script, model, SharedOptimizer(inner, loop), shared)
        return setup_from_script("t", PreparedObjects(model, inner, loader), loop, seed=0)

    def run(name: str) -> None:
        take_over_clipping(loops[name].take_over_clip)
        scripts[name]()
        loops[name].drain_requests(group.sent[name].append)

    group = env.group("a", "b", setup=setup)
    for name in loops:
        threading.Thread(target=run, args=(name,), daemon=True).start()
    group.send(env.membership(1, "a", "b"))
    run_blocks(env, group, is_script=True, **given)
    return [worker.learner.weights() for worker in group.workers.values()]


def check(learned: list[dict[str, Tensor]], wanted: dict[str, Tensor], tolerance: float) -> None:
    for weights in learned:
        for name, value in wanted.items():
            assert weights[name].dtype == value.dtype
            assert torch.allclose(weights[name], value, rtol=tolerance, atol=tolerance), name


@pytest.fixture(autouse=True)
def _small_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every parameter is sent as soon as its gradient is there."""
    monkeypatch.setattr(fragments, "BUCKET_BYTES", 1)


@pytest.mark.slow
@pytest.mark.parametrize("learn", [learn_as_job, learn_in_loops])
@pytest.mark.parametrize("case", CASES)
def test_agents_learn_what_plain_pytorch_learns(env: Any, case: str, learn: Any) -> None:
    kind, optimizer = CASES[case]
    make = partial(build, kind)
    model = make()
    parameters = [p for p in model.parameters() if p.requires_grad]
    wanted = learn_alone(model, optimizer(parameters))

    def trainable_only(given: Iterable[nn.Parameter]) -> optim.Optimizer:
        return optimizer([p for p in given if p.requires_grad])

    check(learn(env, make, trainable_only), wanted, 1e-9)


def unfreeze_later(model: nn.Module, optimizer: Any, loader: Any, every: int = 0) -> None:
    """The stem is frozen for an epoch, or for some steps in it."""
    step, stem = 0, model.get_submodule("stem")
    stem.requires_grad_(False)
    for epoch in range(NUM_EPOCHS):
        stem.requires_grad_(epoch > 0)
        for inputs, targets in loader:
            if every:
                stem.requires_grad_(step >= every)
            optimizer.zero_grad()
            mse(model(inputs), targets).backward()
            optimizer.step()
            step += 1


def clip(model: nn.Module, optimizer: Any, loader: Any, by: str = "norm") -> None:
    """The gradient is clipped in every step."""
    for _ in range(NUM_EPOCHS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            mse(model(inputs), targets).backward()
            if by == "norm":
                norm = nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                assert norm > 0.1
            else:
                nn.utils.clip_grad_value_(model.parameters(), clip_value=0.02)
            optimizer.step()


def learn_scale(model: nn.Module, optimizer: Any, loader: Any, is_late: bool = False) -> None:
    """The loss has a parameter of its own, which the optimizer gets from the start or later."""
    scale = nn.Parameter(torch.tensor([0.5], dtype=torch.float64))
    if not is_late:
        optimizer.add_param_group({"params": [scale], "lr": 0.01})
    for epoch in range(NUM_EPOCHS):
        if epoch and is_late:
            optimizer.add_param_group({"params": [scale], "lr": 0.01})
        for inputs, targets in loader:
            optimizer.zero_grad()
            (mse(model(inputs), targets) * scale.exp() - scale).sum().backward()
            optimizer.step()


SCRIPTS: dict[str, Script] = {
    "clipped by norm": clip,
    "clipped by value": partial(clip, by="value"),
    "loss with a parameter": learn_scale,
    "group added later": partial(learn_scale, is_late=True),
    "unfrozen in an epoch": partial(unfreeze_later, every=3),
    "unfrozen later": unfreeze_later,
}


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [MOMENTUM, ADAMW])
@pytest.mark.parametrize("script", SCRIPTS)
def test_agents_learn_what_a_script_learns_alone(env: Any, script: str, optimizer: Any) -> None:
    model = build("dense")
    wanted = learn_alone(model, optimizer(model.parameters()), SCRIPTS[script])

    def begun() -> nn.Module:
        model = build("dense")
        model.get_submodule("stem").requires_grad_("unfrozen" not in script)
        return model

    check(learn_in_loops(env, begun, optimizer, SCRIPTS[script]), wanted, 1e-9)


def importance(inputs: Tensor) -> Tensor:
    """A weight for each sample; some have none."""
    return inputs[:, 0].relu()


def weighted_mean(outputs: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
    weights = importance(inputs)
    return ((outputs - targets).square()[:, 0] * weights).sum() / weights.sum()


def weigh(state: Callable[[float], None], model: nn.Module, optimizer: Any, loader: Any) -> None:
    """The loss is a weighted mean, and the script says so."""
    for _ in range(NUM_EPOCHS):
        for inputs, targets in loader:
            state(importance(inputs).sum().item())
            optimizer.zero_grad()
            weighted_mean(model(inputs), inputs, targets).backward()
            optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize("given", [{}, {"strategy": "chain(Fp16(), Reduce())"}])
def test_a_weighted_loss_counts_by_its_weights(env: Any, given: Any) -> None:
    make, tolerance = partial(build, "dense"), 1e-3 if given else 1e-9
    model = make()
    wanted = learn_alone(model, SGD(model.parameters()), partial(weigh, lambda weight: None))

    def predict(model: nn.Module, data: Any) -> Any:
        return (model(data[0]), data[0]), data[1]

    task = Supervised(
        "t",
        make,
        SAMPLES,
        SAMPLES,
        loss=lambda outputs, targets: weighted_mean(*outputs, targets),
        predict=predict,
        weight=lambda data: importance(data[0]).sum(),
    )
    group = env.group("a", "b", setup=lambda name: LearnerSetup(task, SGD))
    group.send(env.membership(1, "a", "b"))
    run_blocks(env, group, is_script=False, **given)
    check([worker.learner.weights() for worker in group.workers.values()], wanted, tolerance)
    check(learn_in_loops(env, make, SGD, weigh, has_weights=True, **given), wanted, tolerance)


LOSSY = [
    "chain(Fp16(), Reduce())",
    "chain(Reduce(Median()))",
    "chain(ErrorFeedback(Int8()), Reduce())",
]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", LOSSY)
def test_no_gradient_stays_none_whatever_the_exchange(env: Any, strategy: str) -> None:
    make = partial(build, "unused")
    for weights in learn_as_job(env, make, ADAMW, strategy=strategy):
        assert torch.equal(weights["idle.weight"], make().state_dict()["idle.weight"])
        assert not torch.equal(weights["head.weight"], make().state_dict()["head.weight"])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("learn", [learn_as_job, learn_in_loops])
def test_other_dtypes_are_equal_within_their_rounding(
    env: Any, learn: Any, dtype: torch.dtype
) -> None:
    make = partial(build, "unused", dtype)
    model = make()
    wanted = learn_alone(model, MOMENTUM(model.parameters()))
    check(learn(env, make, MOMENTUM), wanted, TOLERANCES[dtype])


@pytest.mark.parametrize("script", ["unfrozen later", "unfrozen in an epoch", "group added later"])
def test_local_steps_share_what_is_trained_later(env: Any, script: str) -> None:
    make, each_step = partial(build, "dense"), "chain(Every(1), Reduce(), Outer(1.0))"
    model = make()
    wanted = learn_alone(model, SGD(model.parameters()), SCRIPTS[script])
    check(learn_in_loops(env, make, SGD, SCRIPTS[script], strategy=each_step), wanted, 1e-9)
