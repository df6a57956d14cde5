"""Fine-tuning gives the losses and gradients of the plain libraries, with fewer launches."""

import copy
from functools import partial

import numpy as np
import peft
import pytest
import tiny_llama
import torch
import transformers
from torch import nn

from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.llm.training import packed_attention
from coterie.llm.training.attention import enable_packing, is_packed
from coterie.llm.training.fused_layers import fuse_layers, is_rms_norm
from coterie.llm.training.lora_targets import with_adapter
from coterie.llm.training.loss import summed_losses
from coterie.tasks.fine_tuning import LanguageModel
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.support.emulated_cuda import CARDS

DTYPES = {"T4": torch.float16, "4090": torch.bfloat16, "4090 on Windows": torch.bfloat16}
FAMILIES = {
    "llama": {},
    "qwen2": {},  # biases
    "qwen3": {"head_dim": 16},  # norms of heads
    "gemma3_text": {"head_dim": 16, "sliding_window": 8},  # other norms, a scale and a window
    "gpt2": {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},  # transposed weights
    "phi": {},  # LayerNorm
    "qwen2_moe": {"num_experts": 4, "moe_intermediate_size": 16, "num_experts_per_tok": 4},
}
EXAMPLES = [
    {"input_ids": ids, "labels": ids}
    for ids in (np.random.default_rng(n).integers(3, 500, n) for n in (30, 7, 18))
]


def random_model(family, dtype, lora):
    torch.manual_seed(0)
    sizes = tiny_llama.SIZES | {"num_hidden_layers": 2, "max_position_embeddings": 64}
    config = transformers.AutoConfig.for_model(family, **sizes, **FAMILIES[family])
    model = transformers.AutoModelForCausalLM.from_config(config)
    model = model.to("cuda", dtype if lora else torch.float32)
    model = with_adapter(model.requires_grad_(False), lora) if lora else model
    for name, parameter in model.named_parameters():
        if "lora_B" in name or parameter.ndim == 1:  # Zeros and ones would hide mistakes.
            parameter.detach().add_(0.1 * torch.randn_like(parameter))
    return model.train()


def plain_loss(model, dtype):
    rows = [torch.from_numpy(each["input_ids"]) for each in EXAMPLES]
    labels = nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=-100).cuda()
    with torch.autocast("cuda", dtype, enabled=dtype != torch.float32):
        inputs = {"input_ids": labels.clamp(min=0), "attention_mask": labels >= 0}
        return model(**inputs, labels=labels, use_cache=False, num_items_in_batch=1).loss


def with_gradient(model, loss):
    trained = [each for each in model.parameters() if each.requires_grad]
    return loss.item(), torch.cat([each.flatten() for each in torch.autograd.grad(loss, trained)])


@pytest.mark.parametrize(
    ("family", "card", "lora"),
    [
        *((family, "4090", LoraSpec()) for family in FAMILIES),
        ("llama", "T4", LoraSpec(rank=4, alpha=12)),
        ("llama", "4090 on Windows", LoraSpec()),
        ("llama", "4090", LoraSpec(dropout=1e-9)),
        ("llama", "4090", None),
        ("qwen3", "T4", None),
    ],
)
def test_losses_and_gradients_differ_only_by_rounding(gpu, family, card, lora):
    gpu.configure(**CARDS[card])
    dtype = DTYPES[card]
    plain = random_model(family, dtype, lora)
    fused = copy.deepcopy(plain)
    exact = copy.deepcopy(plain).float()
    enable_packing(fused.eval())
    fuse_layers(fused.train())
    assert is_packed(fused)
    loss, gradient = with_gradient(fused, sum(summed_losses(fused, EXAMPLES, dtype)))
    expected_loss, expected = with_gradient(plain, plain_loss(plain, dtype))
    _, unrounded = with_gradient(exact, plain_loss(exact, torch.float32))
    assert loss == pytest.approx(expected_loss, rel=1e-3)
    assert (gradient - unrounded).norm() < 1.25 * (expected - unrounded).norm()


@pytest.mark.parametrize("fault", ["raises", "ignores the examples"])
def test_examples_get_a_call_each_if_the_packed_kernel_does_not_work(gpu, monkeypatch, fault):
    def varlen_attn(query, *_, **__):
        if fault == "raises":
            raise TypeError("unexpected keyword argument 'enable_gqa'")
        return query

    monkeypatch.setattr("torch.nn.attention.varlen.varlen_attn", varlen_attn)
    probe = packed_attention._gives_plain_result.__wrapped__
    monkeypatch.setattr(packed_attention, "_gives_plain_result", probe)
    enable_packing(model := random_model("llama", torch.bfloat16, LoraSpec()).eval())
    with gpu.count() as counts:
        [loss] = summed_losses(model, EXAMPLES, torch.bfloat16)
    assert counts.attention == {"fused": 2 * len(EXAMPLES)}
    assert loss.item() == pytest.approx(plain_loss(model, torch.bfloat16).item(), rel=1e-3)


def test_outside_autocast_and_without_the_adapter_the_layers_run_their_own_code(gpu):
    plain = random_model("llama", torch.bfloat16, LoraSpec())
    fuse_layers(fused := copy.deepcopy(plain))
    tokens = torch.arange(9, device="cuda")[None]
    assert fused(tokens).logits.equal(plain(tokens).logits)
    assert [*fused.state_dict()] == [*plain.state_dict()]
    with torch.autocast("cuda", torch.bfloat16), fused.disable_adapter(), plain.disable_adapter():
        torch.testing.assert_close(fused(tokens).logits, plain(tokens).logits, atol=0.02, rtol=0)


def test_a_model_may_change_the_output_of_a_fused_layer_in_place(gpu):
    layers = nn.Sequential(nn.Linear(8, 8), nn.ReLU(inplace=True)).cuda().bfloat16()
    config = peft.LoraConfig(target_modules=["0"], init_lora_weights=False)
    plain = peft.get_peft_model(layers, config)
    fuse_layers(fused := copy.deepcopy(plain))
    inputs = torch.randn(2, 3, 8, device="cuda")
    with torch.autocast("cuda", torch.bfloat16):
        found, expected = (with_gradient(m, m(inputs).sum())[1] for m in (fused, plain))
    torch.testing.assert_close(found, expected, atol=0.1, rtol=0.03)


def test_only_a_layer_that_computes_an_rms_norm_is_taken_for_one():
    class EpsilonOutside(nn.RMSNorm):
        def forward(self, inputs):
            return self.weight * inputs / (inputs.square().mean(-1, keepdim=True).sqrt() + self.eps)

    models = transformers.models
    with torch.device("meta"):
        assert is_rms_norm(models.llama.modeling_llama.LlamaRMSNorm(8))
    assert not is_rms_norm(models.gemma.modeling_gemma.GemmaRMSNorm(8))
    assert not is_rms_norm(EpsilonOutside(8, eps=1e-6))


@pytest.mark.parametrize(("card", "num_calls", "share"), [("4090", 4, 0.6), ("T4", 32, 0.75)])
def test_a_lora_step_of_8_by_600_tokens_launches_less_than_peft(
    gpu, tmp_path, card, num_calls, share
):
    gpu.configure(**CARDS[card], hollow=True)
    tiny_llama.save_llama(tmp_path / "base")
    tiny_llama.save_examples(tmp_path / "data.jsonl", 8, 600)
    spec = LanguageModelSpec(model="base", train="data.jsonl", validation=0)
    task = LanguageModel("tuned", spec, str(tmp_path))
    learner = ModelLearner(
        LearnerSetup(task, partial(torch.optim.AdamW, fused=True), device="cuda")
    )
    batch = task.fetch(range(8))
    for _ in range(2):
        with gpu.count() as own:
            for loss in task.partial_losses(learner.model, batch):
                loss.backward()
        learner.optimizer.zero_grad()
    plain = with_adapter(tiny_llama.llama().to("cuda", task.dtype), LoraSpec())
    tokens = torch.ones(8, 600, dtype=torch.long, device="cuda")
    with gpu.count() as of_peft:
        with torch.autocast("cuda", task.dtype):
            loss = plain(tokens, labels=tokens, use_cache=False).loss
        loss.backward()
    assert own.waits == 0, own.places
    assert own.attention == {"fused": num_calls}
    assert own.launches < share * of_peft.launches
    assert own.peak_bytes < of_peft.peak_bytes
