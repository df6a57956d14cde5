"""A loop with `me.prepare` has the gradient of one machine, whatever its loss is."""

import copy
import pickle

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.autograd.graph import save_on_cpu, saved_tensors_hooks
from torch.utils.data import DataLoader, TensorDataset, default_collate

from coterie.errors import TrainingError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.losses.model_calls import ModelCalls, leaving_no_trace
from tests.support import plain_loops as loops
from tests.support.losses import LOSSES, make_model, make_samples, with_labels
from tests.support.shared_losses import (
    NUM_SAMPLES,
    NUM_STEPS,
    STEP_SIZE,
    advice_of,
    assert_exact,
    run_shared,
    weights_of,
)


def script(loss=LOSSES["mse"], accumulate=1, layer=nn.Identity, edit=lambda x: x, **options):
    x, y = make_samples(NUM_SAMPLES)
    loss, y = with_labels(loss, y) if isinstance(loss, str) else (loss, y)
    scaler = options.pop("scaler", None)

    def train(me):
        model = make_model().insert(1, layer())
        loader = DataLoader(TensorDataset(x, y), STEP_SIZE // accumulate, **options)
        model, optimizer, loader = (me or SingleAgent()).prepare(
            model, torch.optim.SGD(model.parameters(), 0.02), loader, accumulate=accumulate
        )
        for at, (inputs, targets) in enumerate(loader):
            value = loss(model(edit(inputs)), targets, at // accumulate) / accumulate
            (scaler.scale(value) if scaler else value).backward()
            optimizer.step()
            optimizer.zero_grad()
        return weights_of(model)

    return train


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("name", LOSSES)
def test_twenty_losses_are_exact(name, accumulate):
    assert_exact(script(name, accumulate), may_cut=True)


def mixing(samples):
    x, y = default_collate(samples)
    return (x + x.flip(0)) / 2, y


def balanced(out, y, step):
    return F.binary_cross_entropy_with_logits(out, y, pos_weight=(y > 0).float().mean(0))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"layer": lambda: nn.BatchNorm1d(5), "accumulate": 3},
        {"collate_fn": mixing},
        {"edit": lambda x: x - x.mean(0)},
        {"edit": lambda x: x.sub_(x.mean(0))},
        {"loss": lambda out, y, _: F.mse_loss(out.log_softmax(0), y)},
        {"loss": lambda out, y, _: F.mse_loss(out, y) * len(y)},
        {"loss": balanced},
    ],
)
def test_samples_may_interact_outside_the_model_and_in_batch_norm(options):
    assert_exact(script(**options), may_cut=True)


def test_a_model_that_relates_its_samples_gets_whole_batches_by_default():
    train = script(layer=lambda: nn.Softmax(0))
    (first, _), block = assert_exact(train, may_cut=False, exact=False)
    assert block.shares == {"a": 12, "b": 0}
    assert "For more parallelism" in advice_of(first)
    assert not first.warnings


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"edit": lambda x: x.double().float().view(-1, 6)},
        {"scaler": torch.amp.GradScaler("cpu", init_scale=2.0)},
        {"layer": lambda: nn.SyncBatchNorm(5)},
        {"layer": lambda: nn.BatchNorm1d(5).eval()},
        {"loss": "padded", "collate_fn": lambda samples: default_collate(samples)},
    ],
)
def test_harmless_variants_are_cut(options):
    assert_exact(script(**options), may_cut=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cross-entropy", "padded", "sum"])
def test_offloaded_activations_are_left_to_the_backward_pass(name):
    def train(me):
        with saved_tensors_hooks(lambda each: [each.detach()], list.pop):
            return script(name, accumulate=3)(me)

    assert_exact(train, may_cut=True)


def offloading_script(accumulate, offloading=None):
    """Return a script whose mean is a sum times an offloaded tensor."""

    def by_inverse_count(out, y, step):
        with offloading or saved_tensors_hooks(lambda each: [each.detach()], list.pop):
            return (out - y).square().sum() * (1 / torch.tensor(len(y)))

    return script(by_inverse_count, accumulate)


@pytest.mark.slow
def test_an_offloaded_factor_is_exact_if_it_is_readable_declared_or_irrelevant():
    assert_exact(offloading_script(1), may_cut=True)
    expected = script(lambda out, y, _: (out - y).square().sum() / len(y), 3)(None)
    for train, reduction in (
        (offloading_script(3, save_on_cpu()), "auto"),
        (offloading_script(3), "mean"),
    ):
        for agent in run_shared(train, loss_reduction=reduction)[0]:
            torch.testing.assert_close(agent.result, expected, atol=2e-6, rtol=1e-5)


def test_agents_stop_if_an_unreadable_factor_decides_the_weights_of_micro_batches():
    with pytest.raises(TrainingError, match="saved-tensor hook"):
        run_shared(offloading_script(3))


def test_a_trial_leaves_the_gradients_as_they_were():
    model = nn.Linear(1, 1)
    model.weight.grad = torch.ones(1, 1)
    with leaving_no_trace(model):
        model(torch.ones(1)).backward()
    assert (model.weight.grad.item(), model.bias.grad) == (1.0, None)


def test_dropout_does_not_refute_a_cut():
    assert not run_shared(script(layer=nn.Dropout))[1].keeps_whole


@pytest.mark.slow
@pytest.mark.parametrize(("name", "reduction"), [("smoothed", "mean"), ("compiled-sum", "sum")])
def test_a_declared_reduction_allows_cuts(name, reduction):
    assert_exact(script(name), may_cut=True, loss_reduction=reduction)


@pytest.mark.slow
def test_a_loss_may_change_during_training():
    train = script(lambda out, y, step: LOSSES["changing"](out, y, step + 4 - NUM_STEPS))
    assert_exact(train, may_cut=True)
    assert_exact(train, may_cut=False, loss_reduction="other")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dice", "padded"])
def test_a_default_run_is_exact_and_does_not_warn(name):
    (first, _), _ = assert_exact(script(name), may_cut=True, exact=False)
    assert not first.warnings


@pytest.mark.slow
@pytest.mark.parametrize("counts", [False, True])
def test_a_loop_may_fetch_a_step_first(counts):
    def loop(losses, step, loader, num):
        loops.fetch_first(losses, step, iter(loader), num, counts)

    samples = loops.X.repeat(3, 1)[:NUM_SAMPLES]
    train = loops.training(loop, lambda: DataLoader(samples, 4), accumulate=3)
    assert_exact(lambda me: train(me or SingleAgent()), may_cut=True)


def test_a_watched_model_is_saved_without_coterie():
    model, inputs = make_model(), make_samples(2)[0]
    ModelCalls(model).watch(inputs)
    assert b"coterie" not in pickle.dumps(model)
    assert torch.equal(copy.deepcopy(model)(inputs), model(inputs))


def test_a_trial_keeps_a_buffer_that_is_a_parameter_object():
    """The random states of Keras are such buffers, which it changes by its own reference."""
    model, state = torch.nn.Linear(2, 2), torch.nn.Parameter(torch.ones(2), requires_grad=False)
    model.register_buffer("state", state)
    with leaving_no_trace(model):
        state.add_(1)
    assert model.get_buffer("state") is state
    assert state.tolist() == [1, 1]
