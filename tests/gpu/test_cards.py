"""Training and generation take the fast path of each kind of card."""

import numpy as np
import pytest
import tiny_llama
import torch
import transformers

from coterie.config.job import parse_job
from coterie.errors import JobError
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.request import Request
from coterie.llm.training import attention
from coterie.llm.training.attention import check_causal, enable_packing, is_packed
from coterie.llm.training.loss import summed_losses
from coterie.machine.compute import device_speed
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner
from coterie.training.remarks import Remarks
from tests.support.emulated_cuda import CARDS

EXAMPLES = [dict.fromkeys(("input_ids", "labels"), np.arange(3, 9 + n)) for n in range(4)]


def like_trained(dtype, largest_logit=30):
    """Return a model whose head has large rows with a common direction, as trained heads do."""
    model = tiny_llama.llama(vocab_size=4096, num_hidden_layers=1).float()
    with torch.no_grad():
        model.lm_head.weight.add_(0.01 * torch.randn(64))
        model.lm_head.weight.mul_(largest_logit / model(torch.arange(3, 60)[None]).logits.max())
    return model.to("cuda", dtype)


@pytest.mark.parametrize("largest_logit", [30, 10_000])
def test_float16_takes_as_many_passes_as_bfloat16(gpu, largest_logit):
    passes = []
    for card, dtype in (("T4", torch.float16), ("4090", torch.bfloat16)):
        gpu.configure(**CARDS[card])
        model = like_trained(dtype, largest_logit)
        check_causal(model, "model")
        enable_packing(model)
        passes.append(len([*summed_losses(model, EXAMPLES, dtype)]))
    assert passes == [1, 1]


def test_a_model_that_forbids_tokens_is_packed(gpu):
    model = like_trained(torch.float32)
    forbidden = torch.arange(4, device="cuda")
    model.lm_head.register_forward_hook(lambda _, x, out: out.index_fill(-1, forbidden, -3e38))
    enable_packing(model)
    assert is_packed(model)


def test_a_model_that_cannot_be_packed_is_reported_once(gpu, tmp_path, monkeypatch):
    monkeypatch.setattr(attention, "MIN_WARNED_VALUES", 0)
    sizes = tiny_llama.SIZES | {"num_hidden_layers": 2, "layer_types": ["conv", "full_attention"]}
    transformers.Lfm2ForCausalLM(transformers.Lfm2Config(**sizes)).save_pretrained(tmp_path)
    tiny_llama.tokenizer().save_pretrained(tmp_path)
    tiny_llama.save_examples(tmp_path / "data.jsonl", 12, 3)
    task = {"kind": "language_model", "model": str(tmp_path), "train": "data.jsonl", "lora": None}
    keys = {"name": "run", "task": task, "batch": 2, "until": {"steps": 1}, "root": str(tmp_path)}
    keys["optimizer"] = {"call": "torch.optim:SGD"}
    remarks = Remarks(ModelLearner(setup_from_job(parse_job(keys), "cuda")))
    assert [attention.UNPACKED in remarks.new_remarks() for _ in range(2)] == [True, False]


def test_an_overflow_does_not_hide_that_a_model_reads_later_tokens(gpu):
    model = like_trained(torch.float16)
    model.model.norm.register_forward_hook(lambda _, inputs, output: output.flip(1))
    with pytest.raises(JobError, match="reads later tokens"):
        check_causal(model, "model")
    model.lm_head.weight.data[0] = torch.nan
    with pytest.raises(JobError, match=r"not finite.*COTERIE_PRECISION"):
        check_causal(model, "model")


@pytest.mark.parametrize(("card", "num_keys"), [("4090 on Windows", 4), ("4090", 2)])
def test_grouped_heads_are_repeated_only_without_flash_attention(gpu, monkeypatch, card, num_keys):
    gpu.configure(**CARDS[card])
    trained, served = (tiny_llama.llama(num_hidden_layers=1).cuda() for _ in range(2))
    enable_packing(trained)
    Engine(served, None)
    attend = torch.nn.functional.scaled_dot_product_attention
    seen = set()

    def noting(query, key, *others, **options):
        seen.add(key.shape[1])
        return attend(query, key, *others, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", noting)
    with gpu.count() as counts:
        sum(summed_losses(trained, EXAMPLES, torch.bfloat16)).backward()
        served(torch.arange(9, device="cuda")[None])  # as for a prompt with images
    assert (set(counts.attention), seen) == ({"fused"}, {num_keys})


@pytest.mark.parametrize("action", ["generate", "train"])
def test_an_h100_builds_no_plans_for_attention(gpu, action):
    gpu.configure(**CARDS["H100"])
    model = tiny_llama.llama(num_hidden_layers=1).cuda()
    with gpu.count() as counts:
        if action == "train":
            sum(summed_losses(model, EXAMPLES, torch.bfloat16))
        else:
            Engine(model, None).generate([Request((5, 6), max_tokens=3, ignore_eos=True)])
    assert set(counts.attention) == {"fused"}


@pytest.mark.parametrize(("card", "dtype"), [("T4", torch.float16), ("H100", torch.bfloat16)])
def test_speed_is_measured_in_the_type_of_the_tensor_cores(gpu, monkeypatch, card, dtype):
    gpu.configure(**CARDS[card])
    products = []
    monkeypatch.setattr(device_speed, "_calls_per_s", lambda call, _: products.append(call()) or 1)
    for device in ("cuda", "cpu"):
        device_speed.measure_flops(device, 0.0)
    assert [each.dtype for each in products] == [dtype, torch.float32]
