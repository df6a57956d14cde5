"""Built-in tasks load no kernels from the Hub, and the user's own code loads them as usual.

The suite `newest` runs these tests, because only transformers 5.25 and later install `kernels`.
They run offline, so each attempt to load a kernel raises an error that names it.
"""

from __future__ import annotations

import importlib.util
import json
import sys

import pytest
import tiny_llama
import torch
import transformers

import coterie
from coterie.data.pretrained.whole_model import load_model
from coterie.errors import JobError
from coterie.llm.quantization.frozen import freeze
from tests.libraries.quantized_checkpoints import quantize, save_quantized

if not importlib.util.find_spec("kernels"):
    pytest.skip("This version of transformers has no kernels by default.", allow_module_level=True)

ATTEMPT = "kernels-community/"
REFUSAL = "USE_HUB_KERNELS=1"


@pytest.fixture
def folder(gpu, tmp_path, monkeypatch):
    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)
    monkeypatch.setenv("KERNELS_CACHE", str(tmp_path / "kernels"))
    monkeypatch.chdir(tmp_path)
    tiny_llama.save_llama(tmp_path / "model", num_hidden_layers=1)
    return tmp_path / "model"


def configure(folder, **settings):
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | settings))


def test_the_callers_own_model_gets_kernels_after_coterie_has_loaded_one(folder):
    assert not coterie.load(folder, device="cuda").use_kernels
    with pytest.raises(ValueError, match=ATTEMPT):
        transformers.AutoModelForCausalLM.from_pretrained(folder, device_map="cuda")
    with pytest.raises(ValueError, match="offline"):
        importlib.import_module("kernels").get_kernel("kernels-community/rotary", version=2)


@pytest.mark.slow
@pytest.mark.processes
def test_a_script_gets_kernels_as_under_plain_python(folder, desk):
    (desk.folder / "own.py").write_text(
        "from transformers import AutoModelForCausalLM\n"
        f"AutoModelForCausalLM.from_pretrained({str(folder)!r}, device_map='cuda')\n"
    )
    for finished in (desk.finish(desk.python("own.py")), desk.run("run", "own.py")):
        assert finished.code
        assert f"'{ATTEMPT}rotary' is not available" in finished.out + finished.err


def test_the_variable_allows_kernels(folder, monkeypatch):
    monkeypatch.setenv("USE_HUB_KERNELS", "1")
    with pytest.raises(JobError, match=f"{ATTEMPT}.*offline"):
        coterie.load(folder, device="cuda")


def test_a_configuration_cannot_ask_for_an_attention_kernel(folder):
    configure(folder, attn_implementation="kernels-community/flash-attn2")
    with pytest.raises(JobError, match=REFUSAL):
        coterie.generate(folder, "w5")


def test_a_configuration_cannot_ask_for_a_kernel_for_experts(folder):
    sizes = tiny_llama.SIZES | {"num_hidden_layers": 1, "num_local_experts": 2}
    transformers.MixtralForCausalLM(transformers.MixtralConfig(**sizes)).save_pretrained(folder)
    configure(folder, experts_implementation="sonicmoe")
    with pytest.raises(JobError, match=REFUSAL):
        coterie.load(folder, device="cuda")


@pytest.mark.parametrize(("family", "kind"), [("qwen3", "fp8-block"), ("gpt-oss", "mxfp4")])
def test_a_quantized_language_model_needs_no_kernel(gpu, folder, family, kind, monkeypatch):
    gpu.configure(major=9)  # On older cards, transformers expands FP8.
    monkeypatch.setenv("COTERIE_PRECISION", "float32")
    quantized = save_quantized(family, kind, folder.with_name("quantized"))
    tokens = torch.arange(3, 9)[None]
    expected = coterie.load(quantized, device="cpu")(tokens).logits
    found = coterie.load(quantized, device="cuda")(tokens.cuda()).logits
    torch.testing.assert_close(found.cpu(), expected, atol=1e-4, rtol=1e-4)


def test_another_model_whose_format_needs_a_kernel_is_refused(gpu, folder):
    gpu.configure(major=9)
    tiny_llama.llama(num_hidden_layers=1).model.save_pretrained(folder)
    with pytest.raises(JobError, match=REFUSAL):
        load_model(quantize(folder, "fp8-block"), device="cuda")


def test_bitsandbytes_gets_no_kernel(folder, monkeypatch):
    """It asks for one while it is imported on some CPUs, and in its first call on a Mac."""
    from bitsandbytes import functional

    def ask_for_kernel(*args, **options):
        sys.modules["kernels"].get_kernel("kernels-community/bitsandbytes-mps", version=1)

    monkeypatch.setattr(functional, "quantize_blockwise", ask_for_kernel)
    with pytest.raises(JobError, match=REFUSAL):
        freeze(torch.ones(64, 64), 8, torch.float32, torch.device("cpu"))
