"""Several adapters of one base model, and a check that each responds as it does alone."""

import os

import numpy as np
import pytest
import torch
import yaml
from safetensors.torch import save_file

from coterie.config.language_model import LoraSpec
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.llm.models.model import adapter_weights, with_adapter
from tests.support.llm.generation import tiny, transformers, with_lora, words

openai, tokenizers = pytest.importorskip("openai"), pytest.importorskip("tokenizers")

NAMES = ["support", "sales", "base", "legal"]
TEMPLATE = "{{ tone | default('w2') }} {{ messages[-1].content }}"
TEXT = {"input": np.array(["w3 w4"], object)}


def save_tokenizer(folder, template, end_token):
    tokenizer = words()
    tokenizer.backend_tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer.chat_template, tokenizer.eos_token = template, end_token
    tokenizer.save_pretrained(folder)


def save_run(run, lora, seed=0, **task):
    task = {"kind": "language_model", "model": "base", "train": "x.jsonl", "lora": lora, **task}
    job = {"name": run.name, "root": str(run.parent), "task": task, "batch": 1}
    run.mkdir(exist_ok=True)
    job |= {"until": {"steps": 1}, "optimizer": "torch.optim:SGD"}
    (run / "job.yaml").write_text(yaml.safe_dump(job))
    (run / "events.jsonl").touch()
    model = transformers.AutoModelForCausalLM.from_pretrained(run.parent / task["model"]).float()
    model = with_adapter(model, LoraSpec(**lora)) if lora else model
    torch.manual_seed(seed)
    weights = {name: 0.2 * torch.randn_like(p) for name, p in adapter_weights(model).items()}
    save_file(weights, run / "new")
    os.utime(run / "new", (seed + 1, seed + 1))  # Weights without a score have this version.
    (run / "new").replace(run / "best.safetensors")


def save_adapter(folder, **options):
    base = transformers.AutoModelForCausalLM.from_pretrained(folder.parent / "base")
    with_lora(base, **options).save_pretrained(folder)


def save_all(root, kind="llama"):
    tiny(kind).save_pretrained(root / "base")
    save_tokenizer(root / "base", TEMPLATE, "<end>")
    save_run(root / "support", {"rank": 2})
    lora = {"rank": 4, "modules": ["v_proj", "down_proj"]}
    save_run(root / "sales", lora, seed=1, template_options={"tone": "w7 w8"})
    save_adapter(root / "legal", target_modules=["q_proj", "up_proj"], use_rslora=True)
    save_tokenizer(root / "legal", f"w9 {TEMPLATE}", "w5")
    return root


def together(root, names=NAMES):
    return ServeSettings(runs=root).open_models([str(root / name) for name in names])


def check_same(found, expected):
    assert [(o.text, o.finish_reason) for o in found] == [
        (o.text, o.finish_reason) for o in expected
    ]
    scores = [[e.logprob for e in (*each[0].prompt_logprobs, *each)] for each in (found, expected)]
    assert scores[0] == pytest.approx(scores[1], abs=1e-3)
