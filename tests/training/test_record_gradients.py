import functools
import random

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from coterie.errors import UserCodeError
from coterie.tasks.supervised import Supervised
from coterie.training import record_gradients
from coterie.training.record_gradients import RecordGradients
from coterie.training.record_privacy import batch_dependence_warning

WEIGHTS = torch.tensor([0.1, 3.0])


class Through(nn.Module):
    def __init__(self, layer, call):
        super().__init__()
        self.layer, self.call = layer, call

    def forward(self, rows):
        return self.call(self.layer, rows)


def with_outside_reference():
    layer = nn.Linear(4, 4)
    weight = layer.weight
    return Through(layer, lambda layer, rows: layer(rows) @ weight)


def with_parameter_hook():
    layer = nn.Linear(4, 4)
    layer.weight.register_hook(lambda gradient: gradient.tril())
    return layer


def reverses_gradient(layer, rows):
    if rows.requires_grad:
        rows.register_hook(lambda gradient: -gradient)
    return layer(rows)


def attention():
    layer = nn.TransformerEncoderLayer(2, 1, 4, dropout=0.0, batch_first=True)
    return Through(layer, lambda layer, rows: layer(rows.view(-1, 2, 2)).flatten(1))


def task_of(model, loss=F.cross_entropy, **options):
    rows = torch.randn(7, 3, generator=torch.Generator().manual_seed(0))
    records = list(zip(rows, torch.arange(7) % 2, strict=True))
    return Supervised("t", model, records, records, loss, **options)


def computed(task, model):
    gradients = RecordGradients(task)
    chunks = gradients.compute(model, range(task.num_train))
    rows = [torch.cat([multiplied(*part) for part in chunk], dim=1) for chunk in chunks]
    return torch.cat(rows), gradients.is_vectorized


def multiplied(left, right=None):
    return left if right is None else (left[:, :, None] * right[:, None]).flatten(1)


def by_hand(task, model, loss=F.cross_entropy):
    rows = []
    for x, y in task.train:
        model.zero_grad()
        loss(model(x[None]), y[None]).backward()
        parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in model.parameters()]
        rows.append(torch.cat([part.flatten() for part in parts]))
    return torch.stack(rows)


# None: whether torch can vectorise it depends on its version.
LAYERS = {
    "plain": (nn.Tanh, True),
    "in place": (lambda: nn.ReLU(inplace=True), True),
    "mixing": (lambda: Through(None, lambda _, rows: rows - rows.mean(0) / 2), True),
    "shared": (lambda: nn.Sequential(*[nn.Linear(4, 4)] * 2), True),
    "attention": (attention, None),
    "lstm": (lambda: Through(nn.LSTM(4, 4), lambda lstm, rows: lstm(rows[None])[0][0]), None),
    "tensor hook": (lambda: Through(nn.Linear(4, 4), reverses_gradient), None),
    "checkpoint": (
        lambda: Through(nn.Linear(4, 4), functools.partial(checkpoint, use_reentrant=True)),
        None,
    ),
    "branch": (lambda: Through(None, lambda _, rows: rows if rows.sum() > 0 else -rows), False),
    "outside reference": (with_outside_reference, False),
    "parameter hook": (with_parameter_hook, False),
    "python random": (lambda: Through(None, lambda _, rows: rows + 0 * random.random()), False),
}


@pytest.mark.parametrize("name", LAYERS)
def test_gradients_equal_those_of_single_records(monkeypatch, name):
    monkeypatch.setattr(record_gradients, "_MAX_VALUES", 300)
    torch.manual_seed(0)
    make_layer, should_vectorize = LAYERS[name]
    model = nn.Sequential(nn.Linear(3, 4), make_layer(), nn.Linear(4, 2))
    found, is_vectorized = computed(task_of(model), model)
    torch.testing.assert_close(found, by_hand(task_of(model), model))
    assert should_vectorize in (None, is_vectorized)


def with_gradient_penalty(layer, rows):
    outputs = layer(rows).tanh()
    return outputs + torch.autograd.grad(outputs.sum(), rows, create_graph=True)[0]


def with_forward_hook(layer, rows):
    with layer.register_forward_hook(lambda module, inputs, outputs: outputs * inputs[0]):
        return layer(rows)


def with_late_parameter_hook(layer, rows):
    layer.weight.register_hook(torch.tril)
    return layer(rows)


# Each use of the second of three linear layers, and the number of weights that are then factored.
USES = {
    "once": (lambda f, x: f(x).relu_(), 3),
    "keywords": (lambda f, x: F.linear(weight=f.weight, input=x), 3),
    "vector": (lambda f, x: f(x[0])[None], 3),
    "mixed rows": (lambda f, x: f(x - x.mean(0) / 2), 3),
    "bias twice": (lambda f, x: f(x) * f.bias, 3),
    "forward hook": (with_forward_hook, 3),
    "first without gradient": (lambda f, x: torch.no_grad()(f)(-x) * f(x), 3),
    "twice": (lambda f, x: f(f(x)), 2),
    "transposed": (lambda f, x: f(x) @ f.weight, 2),
    "as input": (lambda f, x: f(f.weight[:1]) * x, 2),
    "sequence": (lambda f, x: f(torch.stack([x, x**2], 1)).mean(1), 2),
    "never": (lambda f, x: x, 2),
    "discarded": (lambda f, x: (f(x / 0), x)[1], 2),
    "late parameter hook": (with_late_parameter_hook, 2),
    "gradient penalty": (with_gradient_penalty, 0),
    "vjp": (lambda f, x: torch.func.vjp(f, x)[1](x)[0], None),
    "jvp": (lambda f, x: sum(torch.func.jvp(f, (x,), (x,))), None),
    "inner vmap": (lambda f, x: torch.vmap(f)(torch.stack([x, x**2])).prod(0), None),
}


@pytest.mark.filterwarnings("ignore:`torch.jit.script`")  # torch's own call in `jvp`
@pytest.mark.parametrize("name", USES)
def test_a_weight_is_factored_only_if_it_multiplies_one_row(name):
    torch.manual_seed(0)
    use, num_factored = USES[name]
    model = nn.Sequential(nn.Linear(3, 4), Through(nn.Linear(4, 4), use), nn.Linear(4, 2))
    task = task_of(model)
    (chunk,) = RecordGradients(task).compute(model, range(7))
    assert num_factored in (None, sum(len(part) == 2 for part in chunk))
    torch.testing.assert_close(computed(task, model)[0], by_hand(task, model))


def test_tied_weights_and_a_penalty_in_the_loss_are_differentiated():
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3), nn.Linear(3, 3), nn.Linear(3, 2))
    model[1].weight = model[0].weight

    def loss(logits, labels):
        return F.cross_entropy(logits, labels) + model[2].weight.square().sum()

    task = task_of(model, loss)
    torch.testing.assert_close(computed(task, model)[0], by_hand(task, model, loss))


@pytest.mark.parametrize("loss", [F.cross_entropy, nn.CrossEntropyLoss(WEIGHTS)])
@pytest.mark.parametrize(
    ("shape", "targets"),
    [
        ((), [1, 0, -100, 1]),
        ((), [[0.2, 0.8], [1.0, 0.0]]),
        ((2,), [[0, 1], [-100, 1], [0, 0]]),
    ],
)
def test_rows_of_tensors_equal_records_that_are_fetched_alone(loss, shape, targets):
    model = nn.Linear(2, 2)
    rows = TensorDataset(torch.randn(len(targets), *shape, 2), torch.tensor(targets))
    at_once, alone = (Supervised("t", model, data, data, loss) for data in (rows, list(rows)))
    torch.testing.assert_close(computed(at_once, model), computed(alone, model), equal_nan=True)


def test_a_model_may_change_its_input_before_it_falls_back_to_the_loop():
    model = Through(nn.Linear(2, 2), lambda f, x: f(x.mul_(f.bias)) * x.sum().item())
    rows = TensorDataset(torch.arange(6.0).view(3, 2), torch.arange(3) % 2)
    at_once, alone = (Supervised("t", model, data, data) for data in (rows, list(rows)))
    torch.testing.assert_close(computed(at_once, model), computed(alone, model))


def test_records_of_different_lengths_are_not_padded():
    model = Through(nn.Embedding(5, 2), lambda embed, ids: embed(ids).mean(1))
    records = [(torch.arange(length), torch.tensor(0)) for length in (2, 2, 3, 3, 5)]

    def pad(samples):
        ids, labels = zip(*samples, strict=True)
        return nn.utils.rnn.pad_sequence(ids, batch_first=True), torch.stack(labels)

    task = Supervised("t", model, records, records, collate=pad)
    torch.testing.assert_close(computed(task, model)[0], by_hand(task, model))


def weighted_by_hand(logits, labels):
    losses = F.cross_entropy(logits, labels, reduction="none")
    return (losses * WEIGHTS[labels]).sum() / WEIGHTS[labels].sum()


@pytest.mark.parametrize("in_loop", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        {"loss": nn.CrossEntropyLoss(WEIGHTS)},
        {"loss": nn.CrossEntropyLoss(WEIGHTS), "predict": lambda net, b: (net(b[0]), b[1])},
        {"loss": functools.partial(F.cross_entropy, weight=WEIGHTS)},
        {"loss": lambda logits, labels: F.cross_entropy(logits, labels, WEIGHTS)},
        {"loss": lambda logits, labels: F.cross_entropy(logits, torch.eye(2)[labels], WEIGHTS)},
        {"loss": lambda logits, labels: nn.NLLLoss(WEIGHTS)(logits.log_softmax(1), labels)},
        {"loss": weighted_by_hand, "weight": lambda batch: WEIGHTS[batch[1]].sum()},
    ],
)
def test_class_weights_scale_each_gradient_once(monkeypatch, options, in_loop):
    monkeypatch.setattr(record_gradients, "has_gradient_hooks", lambda parameter: in_loop)
    model = nn.Linear(3, 2)
    task = task_of(model, **options)
    expected = by_hand(task, model) * WEIGHTS[torch.arange(7) % 2, None]
    torch.testing.assert_close(computed(task, model)[0], expected)
    assert not batch_dependence_warning(task, model, 4)


@pytest.mark.parametrize("loss", [F.mse_loss, F.l1_loss])
def test_the_weights_of_a_regression_loss_are_kept(loss):
    model = nn.Linear(3, 1)
    task = task_of(model, lambda out, y: loss(out[:, 0], y.float(), weight=WEIGHTS[y]))
    expected = by_hand(task, model, lambda out, y: loss(out[:, 0], y.float()) * WEIGHTS[y][0])
    torch.testing.assert_close(computed(task, model)[0], expected)


def test_weights_that_cancel_are_reported_even_for_one_rare_record():
    model = nn.Linear(3, 2)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)  # all records have the same loss
    records = [(torch.ones(3), torch.tensor(int(index == 37))) for index in range(50)]
    task = Supervised("t", model, records, records, weighted_by_hand)
    assert "`task.weight`" in batch_dependence_warning(task, model, 16)


def test_a_random_model_is_not_reported():
    model = Through(nn.Linear(3, 2), lambda layer, rows: layer(rows + torch.randn_like(rows)))
    assert not batch_dependence_warning(task_of(model), model, 4)


def test_dropout_masks_differ_between_records_and_do_not_follow_a_seed():
    model = nn.Sequential(nn.Linear(3, 200), nn.Dropout(), nn.Linear(200, 2))

    def masks():
        torch.manual_seed(0)
        return computed(task_of(model), model)[0][:, 600:800] == 0

    assert len(torch.cat([masks(), masks()]).unique(dim=0)) == 14


def test_a_model_that_fails_on_a_batch_of_one_is_refused_with_the_cause():
    model = Through(nn.Linear(3, 1), lambda layer, rows: layer(rows).squeeze())
    task = task_of(model, lambda out, y: F.binary_cross_entropy_with_logits(out, y.float()))
    with pytest.raises(UserCodeError, match=r"batch of one.*squeeze\(-1\)"):
        batch_dependence_warning(task, model, 4)
