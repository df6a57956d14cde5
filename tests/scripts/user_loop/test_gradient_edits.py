"""One agent computes each step of a loop that edits its gradients."""

import pytest
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset

from coterie.errors import JobError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.steps.gradient_edits import GradientWatch
from tests.support.gradient_edits import EDITS, HOOKS, clip
from tests.support.losses import make_model, make_samples
from tests.support.shared_losses import (
    NUM_SAMPLES,
    STEP_SIZE,
    advice_of,
    assert_exact,
    run_shared,
    weights_of,
)


def script(*edits, accumulate=1, is_scaled=False, hook=None, make_model=make_model):
    def train(me):
        model, scaler = make_model(), torch.amp.GradScaler("cpu", enabled=is_scaled)
        loader = DataLoader(TensorDataset(*make_samples(NUM_SAMPLES)), STEP_SIZE // accumulate)
        model, optimizer, loader = (me or SingleAgent()).prepare(
            model, torch.optim.SGD(model.parameters(), 0.02), loader, accumulate=accumulate
        )
        if hook:
            model[0].weight.register_hook(hook)
        for x, y in loader:
            scaler.scale(F.mse_loss(model(x), y) / accumulate).backward()
            scaler.unscale_(optimizer)
            for edit in edits:
                edit(model)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        return weights_of(model)

    return train


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("edit", EDITS)
def test_edited_gradients_are_exact(edit, accumulate):
    (first, _), block = assert_exact(script(edit, clip, accumulate=accumulate), may_cut=False)
    assert block.shares == {"a": 12, "b": 0}
    assert "changes gradients" in advice_of(first)


@pytest.mark.parametrize("is_before_step", [True, False])
def test_the_main_process_reads_the_gradient_of_one_machine(is_before_step):
    def train(me):
        model, norms = make_model(), []
        loader = DataLoader(TensorDataset(*make_samples(NUM_SAMPLES)), STEP_SIZE)
        model, optimizer, loader = (me or SingleAgent()).prepare(
            model, torch.optim.SGD(model.parameters(), 0.02), loader
        )
        for x, y in loader:
            optimizer.zero_grad()
            F.mse_loss(model(x), y).backward()
            if not is_before_step:
                optimizer.step()
            norms.append(sum(each.grad.norm().item() for each in model.parameters()))
            if is_before_step:
                optimizer.step()
        return torch.tensor(norms)

    (first, _), block = run_shared(train, exact=False)
    torch.testing.assert_close(first.result, train(None))
    assert block.keeps_whole == is_before_step


def test_a_gradient_hook_is_exact():
    assert_exact(script(hook=lambda gradient: gradient.clamp(-0.02, 0.02)), may_cut=False)


@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("hook", HOOKS)
def test_a_hook_of_a_module_or_an_activation_is_exact(hook, accumulate):
    train = script(accumulate=accumulate, make_model=lambda: hook(make_model()))
    assert_exact(train, may_cut=False)


def test_hooks_of_libraries_and_of_other_backward_passes_keep_the_parallelism():
    library = {"__name__": "torch.nn"}
    exec("def observe(module, inputs, outputs): outputs.register_hook(lambda _: None)", library)

    def observed():
        (model := make_model())[0].register_forward_hook(library["observe"])
        return model

    def explain(model):
        (outputs := torch.ones(2, requires_grad=True).exp()).register_hook(lambda _: None)
        torch.autograd.grad(outputs.sum(), outputs)

    assert_exact(script(explain, make_model=observed), may_cut=True)


@pytest.mark.parametrize("hook", [lambda gradient: gradient.clamp(-0.02, 0.02), None])
def test_a_hook_that_sees_only_a_part_of_the_gradient_is_reported(hook):
    (first, _), _ = run_shared(script(hook=hook, accumulate=3), loss_reduction="mean")
    assert ["gradient hook" in text for text in first.warnings] == [True] * bool(hook)


@pytest.mark.parametrize("options", [{"is_scaled": True}, {"accumulate": 3}])
def test_clipping_and_scaling_keep_their_parallelism(options):
    assert_exact(script(clip, **options), may_cut=True)


def test_an_edit_after_clipping_is_refused_with_an_exact_remedy():
    def clip_at_once(model):
        norm = torch.nn.utils.get_total_norm([p.grad for p in model.parameters()])
        torch.nn.utils.clip_grads_with_norm_(model.parameters(), 0.1, norm)

    with pytest.raises(JobError, match="clip_grads_with_norm_"):
        run_shared(script(clip, EDITS[-1]))
    assert_exact(script(clip_at_once, EDITS[-1]), may_cut=False)


def test_other_gradients_may_be_edited_after_clipping():
    train = script(lambda model: clip(model[0]), lambda model: EDITS[-1](model[1:]))
    assert_exact(train, may_cut=False)


class Experts(torch.nn.Module):
    """Sends each sample to one of its layers, so that an agent's samples leave some unused."""

    def __init__(self):
        super().__init__()
        self.experts = torch.nn.ModuleList(make_model() for _ in range(4))

    def forward(self, inputs):
        return torch.stack([self.experts[row[:4].argmax()](row) for row in inputs])


def clipping_experts(select, accumulate):
    def train(me):
        model = Experts()
        loader = DataLoader(TensorDataset(*make_samples(NUM_SAMPLES)), STEP_SIZE // accumulate)
        model, optimizer, loader = (me or SingleAgent()).prepare(
            model, torch.optim.SGD(model.parameters(), 0.2), loader, accumulate=accumulate
        )
        for number, (x, y) in enumerate(loader, start=1):
            (F.mse_loss(model(x), y) / accumulate).backward()
            if number % accumulate == 0 or number == len(loader):
                torch.nn.utils.clip_grad_norm_(filter(select, model.parameters()), 0.1)
                optimizer.step()
                optimizer.zero_grad()
        return weights_of(model)

    return train


@pytest.mark.parametrize("accumulate", [1, 3])
def test_a_step_is_not_divided_if_agents_would_clip_different_parameters(accumulate):
    with pytest.raises(JobError, match="would not be exact"):  # A real run restarts here.
        run_shared(clipping_experts(lambda p: p.grad is not None, accumulate), exact=False)


def test_unused_parameters_may_be_clipped_in_a_divided_step():
    assert_exact(clipping_experts(lambda p: p.requires_grad, 1), may_cut=True, exact=False)


def test_a_hook_that_runs_after_accumulation_counts_as_an_edit():
    parameter = torch.nn.Parameter(torch.ones(2))
    parameter.register_post_accumulate_grad_hook(lambda each: None)
    with (watch := GradientWatch(lambda: [parameter], may_drop=False)).backward(counts_hooks=True):
        parameter.sum().backward()
    assert watch.has_edits
