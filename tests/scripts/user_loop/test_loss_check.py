"""Under --exact, a loop with `me.prepare` cuts only the micro-batches of a known loss."""

import copy
import pickle

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

from coterie.errors import JobError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.losses import loss_check
from coterie.scripts.user_loop.losses.model_calls import ModelCalls
from tests.support import plain_loops as loops
from tests.support.losses import LOSSES, make_model, make_samples, with_labels
from tests.support.shared_losses import (
    NUM_SAMPLES,
    NUM_STEPS,
    STEP_SIZE,
    assert_exact,
    may_cut,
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
    (first, _), block = assert_exact(script(name, accumulate), may_cut(name, accumulate))
    if block.keeps_whole:
        assert block.shares == ({"a": 8, "b": 4} if accumulate > 1 else {"a": 12, "b": 0})
        assert ["For more parallelism" in text for text in first.warnings] == [True]


def mixing(samples):
    x, y = default_collate(samples)
    return (x + x.flip(0)) / 2, y


def balanced(out, y, step):
    return F.binary_cross_entropy_with_logits(out, y, pos_weight=(y > 0).float().mean(0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"layer": lambda: nn.BatchNorm1d(5), "accumulate": 3}, loss_check.BATCH_NORM),
        ({"layer": lambda: nn.Softmax(0)}, loss_check.REFUTED),
        ({"collate_fn": mixing}, loss_check.REFUTED),
        ({"edit": lambda x: x - x.mean(0)}, loss_check.NOT_ON_BATCH),
        ({"edit": lambda x: x.sub_(x.mean(0))}, loss_check.NOT_ON_BATCH),
        ({"loss": lambda out, y, _: F.mse_loss(out.log_softmax(0), y)}, loss_check.NOT_ON_BATCH),
        ({"loss": lambda out, y, _: F.mse_loss(out, y) * len(y)}, loss_check.SCALED),
        ({"loss": balanced}, loss_check.SCALED),
    ],
)
def test_a_standard_loss_is_not_cut_if_samples_interact(options, problem):
    (first, _), _ = assert_exact(script(**options), may_cut=False)
    assert problem in first.warnings[0]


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


def test_dropout_does_not_refute_a_cut():
    assert not run_shared(script(layer=nn.Dropout))[1].keeps_whole


@pytest.mark.slow
@pytest.mark.parametrize(("name", "reduction"), [("smoothed", "mean"), ("compiled-sum", "sum")])
def test_a_declared_reduction_allows_cuts(name, reduction):
    assert_exact(script(name), may_cut=True, loss_reduction=reduction)


def test_a_loss_that_changes_after_the_trial_ends_the_script_unless_that_is_declared():
    train = script(lambda out, y, step: LOSSES["changing"](out, y, step + 4 - NUM_STEPS))
    with pytest.raises(JobError, match="loss_reduction=other"):
        run_shared(train)
    assert_exact(train, may_cut=False, loss_reduction="other")


@pytest.mark.parametrize(("name", "num_warnings"), [("dice", 1), ("padded", 0)])
def test_an_approximate_run_says_so_once(name, num_warnings):
    (first, _), block = run_shared(script(name), exact=False)
    assert not block.keeps_whole
    assert ["approximate" in text for text in first.warnings] == [True] * num_warnings


@pytest.mark.parametrize("counts", [False, True])
def test_a_loop_that_fetches_a_step_first_keeps_it_on_one_agent(counts):
    def loop(losses, step, loader, num):
        loops.fetch_first(losses, step, iter(loader), num, counts)

    samples = loops.X.repeat(3, 1)[:NUM_SAMPLES]
    train = loops.training(loop, lambda: DataLoader(samples, 4), accumulate=3)
    _, block = assert_exact(lambda me: train(me or SingleAgent()), may_cut=False)
    assert block.shares == {"a": 12, "b": 0}


def test_a_watched_model_is_saved_without_coterie():
    model, inputs = make_model(), make_samples(2)[0]
    ModelCalls(model).watch(inputs)
    assert b"coterie" not in pickle.dumps(model)
    assert torch.equal(copy.deepcopy(model)(inputs), model(inputs))
