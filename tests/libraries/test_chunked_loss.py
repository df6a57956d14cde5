"""Chunks of logits and bands of attention give the loss and the gradients of the plain model."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from coterie.config.language_model import LoraSpec
from coterie.llm.training import fused_attention
from coterie.llm.training.attention import enable_packing, row_arguments
from coterie.llm.training.deferred_head import can_defer_head
from coterie.llm.training.lora_targets import with_adapter
from coterie.llm.training.loss import mean_loss, summed_losses
from coterie.llm.training.packing import count_labels
from coterie.llm.training.row_limiter import RowLimiter
from coterie.llm.training.step_memory import RowLimits
from tests.libraries.families import (
    FAMILIES,
    NUM_TEXT_TOKENS,
    family_config,
    randomize,
    transformers,
)


def tiny(name):
    config = family_config(name)
    if hasattr(config.get_text_config(), "output_router_logits"):
        config.get_text_config().output_router_logits = True
    torch.manual_seed(0)
    model = getattr(transformers, FAMILIES[name].architecture)(config)
    randomize(model)
    return model.eval()


def examples():
    rows = [np.random.default_rng(n).integers(3, NUM_TEXT_TOKENS, n) for n in (23, 6, 12)]
    return [{"input_ids": ids, "labels": np.where(ids % 4, ids, -100)} for ids in rows]


def plain_loss(model):
    total = 0
    for example in examples():
        tokens, labels = (torch.from_numpy(example[key]) for key in ("input_ids", "labels"))
        logits = model(**row_arguments(tokens, [len(tokens)])).logits[0, :-1]
        total += F.cross_entropy(logits, labels[1:], reduction="sum")
    return total / count_labels(examples())


def check_chunks(model, max_kept_tokens=1000):
    trained = [each for each in model.parameters() if each.requires_grad]
    expected = plain_loss(model)
    gradients = torch.autograd.grad(expected, trained, allow_unused=True)
    enable_packing(model)
    limiter = RowLimiter()
    limiter.limits = RowLimits(32, max_kept_tokens, max_chunk_tokens=5)
    loss = sum(summed_losses(model, examples(), limiter=limiter)) / count_labels(examples())
    loss.backward()
    torch.testing.assert_close(loss, expected)
    for parameter, gradient in zip(trained, gradients, strict=True):
        assert (parameter.grad is None) == (gradient is None)
        if gradient is not None:
            assert (parameter.grad - gradient).norm() <= 1e-6 + 1e-3 * gradient.norm()
    with torch.no_grad():
        total = sum(summed_losses(model, examples(), limiter=limiter))
    assert total / count_labels(examples()) == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", FAMILIES)
def test_a_family_keeps_its_loss_and_gradients(name, monkeypatch):
    monkeypatch.setattr(fused_attention, "BAND_QUERIES", 6)
    model = tiny(name)
    check_chunks(model)
    assert can_defer_head(model)


@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
@pytest.mark.parametrize("modules", [["q_proj"], ["q_proj", "lm_head"], ["lm_head"]])
def test_an_adapter_keeps_its_gradients_with_recomputation(modules):
    model = with_adapter(tiny("llama3.2"), LoraSpec(modules=modules))
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.detach().normal_(std=0.1)
    check_chunks(model, max_kept_tokens=0)
    assert can_defer_head(model)


def test_a_model_that_changes_its_logits_by_position_computes_them_at_once():
    class Positional(transformers.LlamaForCausalLM):
        def forward(self, input_ids, **arguments):
            outputs = super().forward(input_ids, **arguments)
            outputs.logits = outputs.logits * (1 + torch.arange(outputs.logits.shape[1]))[:, None]
            return outputs

    assert not can_defer_head(Positional(family_config("llama3.2")))


def test_a_model_that_reads_its_window_mask_receives_all_of_it():
    model, seen = tiny("gemma3"), []
    layer = model.model.language_model.layers[0]
    layer.register_forward_pre_hook(
        lambda _, args, options: seen.append(options["attention_mask"]), with_kwargs=True
    )
    mean_loss(model, examples()[:1])
    expected = seen.pop()
    enable_packing(model)
    mean_loss(model, examples()[:1])
    assert isinstance(seen[-1], fused_attention.WindowMask)
    assert torch.equal(seen[-1][:, :], expected)
