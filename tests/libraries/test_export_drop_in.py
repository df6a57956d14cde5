"""A merged export replaces its base model, and an adapter fits the class that the base names."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import yaml
from safetensors.torch import load_file, save_file

import coterie
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.hub.repository import Listing, Repository
from coterie.errors import JobError
from coterie.llm.export.adapter import check_mergeable, lora_layers_of
from coterie.llm.models.model import adapter_weights, load_base
from coterie.llm.training.lora_targets import with_adapter
from coterie.runs.checkpoints import checkpoint
from coterie.training.sharded_state import ShardedState
from tests.libraries.architectures import save_architecture
from tests.libraries.families import save_family, transformers
from tests.libraries.quantized_checkpoints import dequantized, named_class, save_quantized
from tests.support.llm.exports import export
from tests.support.llm.hub_cache import COMMIT
from tests.support.llm.hub_cache import empty_machine as empty_machine
from tests.support.llm.language_task import peft

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning", "ignore:.*_pattern keys")

TOKENS = torch.arange(10, 22)[None]
BASE, OUT, RUN = Path("base"), Path("out"), Path("runs/tuned")
INDEX = "model.safetensors.index.json"


def write_run(**keys):
    """Write a run with randomly changed weights, and return its model."""
    torch.manual_seed(0)  # For some draws, float32's own rounding exceeds the tolerance.
    task = LanguageModelSpec(
        **{"model": "base", "train": "-", "lora": 2, "model_version": 2, **keys}
    )
    model = load_base(stored := task.with_plain_targets(), ".")
    model = with_adapter(model, stored.lora) if task.lora else model
    RUN.mkdir(parents=True)
    job = {"name": "tuned", "optimizer": "torch.optim:SGD", "batch": 1, "until": {"steps": 1}}
    (RUN / "job.yaml").write_text(yaml.safe_dump({**job, "task": task.model_dump()}))
    (RUN / "events.jsonl").touch()
    state = ShardedState.create(RUN)
    for name, weight in model.named_parameters():
        if weight.requires_grad:  # Bfloat16 would round away much of such a change.
            weight.data += 0.01 * torch.randn_like(weight)
        if weight.requires_grad or not task.lora:
            state.add_weight(0, name, weight.data)
    checkpoint.save(RUN, 1, state.files(), {})
    return model.eval()


def exported(*arguments):
    result = export(*arguments, "--out", "out")
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output


def assert_same_logits(found, expected):
    logits = (model(input_ids=TOKENS).logits for model in (found, expected))
    torch.testing.assert_close(*logits, atol=5e-5, rtol=0)


def tensors_by_file(folder):
    return {path.name: load_file(path) for path in folder.glob("model*.safetensors")}


def changed_tensors():
    """Check that the export has the base's files and tensors, and return the changed ones."""
    base, merged = tensors_by_file(BASE), tensors_by_file(OUT)
    assert {f: set(each) for f, each in base.items()} == {
        f: set(each) for f, each in merged.items()
    }
    return {
        name
        for file, tensors in base.items()
        for name, each in tensors.items()
        if each.dtype != merged[file][name].dtype or not each.equal(merged[file][name])
    }


def shard(folder):
    """Spread the tensors over two files, so that even the experts of one layer are apart."""
    tensors = {name: each.clone() for name, each in load_file(folder / "model.safetensors").items()}
    files = {
        name: f"model.safetensors-0000{1 + n % 2}-of-00002.safetensors"
        for n, name in enumerate(tensors)
    }
    for file in set(files.values()):
        own = {name: each for name, each in tensors.items() if files[name] == file}
        save_file(own, folder / file, {"format": "pt"})
    (folder / INDEX).write_text(json.dumps({"metadata": {}, "weight_map": files}))
    (folder / "model.safetensors").unlink()


def read_json(path):
    return json.loads(path.read_text())


@pytest.mark.slow
@pytest.mark.parametrize("lora", [2, None])
@pytest.mark.parametrize("version", [1, 2])
def test_only_trained_tensors_change(version, lora):
    shard(save_family("qwen3.5", BASE, torch.bfloat16))
    kept = ["LICENSE", "video_preprocessor_config.json", "modeling_own.py", "README.md"]
    stale = ["pytorch_model.bin", "consolidated.safetensors", "original/params.json", ".token"]
    (BASE / "original").mkdir()
    for name in (*kept, *stale, "pytorch_model.bin.index.json"):
        (BASE / name).write_text("{}")
    trained = write_run(lora=lora, model_version=version)
    exported("tuned", *(["--merge"] if lora else []))
    assert_same_logits(named_class(BASE).from_pretrained(OUT), trained)
    changed = changed_tensors()
    assert not [name for name in changed if "visual" in name or name.startswith("mtp.")]
    assert not lora or len(changed) == len(adapter_weights(trained)) // 2
    assert read_json(OUT / INDEX)["weight_map"] == read_json(BASE / INDEX)["weight_map"]
    config = (BASE / "config.json").read_text().replace("bfloat16", "float32")
    assert read_json(OUT / "config.json") == json.loads(config)
    for name in (*kept, "tokenizer_config.json", "generation_config.json"):
        assert (OUT / name).read_bytes() == (BASE / name).read_bytes()
    assert not any((OUT / name).exists() for name in (*stale, "pytorch_model.bin.index.json"))


@pytest.mark.parametrize(
    "lora", [2, {"rank": 2, "modules": ["in_proj"], "full_modules": ["lm_head"]}]
)
def test_a_model_that_is_no_longer_tied_has_each_weight_that_was_tied(lora):
    save_architecture("zamba", BASE)  # Its blocks share weights, and so does its head.
    trained = write_run(lora=lora)
    exported("tuned", "--merge")
    load = transformers.AutoModelForCausalLM.from_pretrained
    merged, report = load(OUT, output_loading_info=True)
    assert not report["missing_keys"]
    assert_same_logits(merged, trained)


def test_adapted_experts_are_written_apart_again():
    shard(save_family("qwen3-moe", BASE, torch.bfloat16))
    trained = write_run(model_version=1)
    exported("tuned", "--merge")
    assert_same_logits(named_class(BASE).from_pretrained(OUT), trained)
    assert "model.layers.0.mlp.experts.1.up_proj.weight" in changed_tensors()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["tuned", "former-export"])
def test_an_adapter_of_the_text_only_class_is_exported_for_the_named_class(source):
    save_family("qwen3.5", BASE)
    trained = write_run(model_version=1)
    trained.save_pretrained("former-export")
    (BASE / "preprocessor_config.json").write_text("{}")
    assert_same_logits(coterie.load(source), trained)
    assert "Qwen3_5ForConditionalGeneration" in exported(source)
    assert (OUT / "preprocessor_config.json").exists()
    base = named_class(BASE).from_pretrained(BASE)
    assert_same_logits(peft.PeftModel.from_pretrained(base, OUT), trained)
    assert_same_logits(coterie.load(OUT), trained)
    shutil.rmtree(OUT)
    exported(source, "--merge")
    assert_same_logits(named_class(BASE).from_pretrained(OUT), trained)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "kind"), [("qwen3", "nf4-double"), ("qwen3.5", "fp8-block"), ("gpt-oss", "mxfp4")]
)
def test_a_quantized_base_is_merged_into_floating_point(family, kind):
    original = load_file(save_family(family, "original") / "model.safetensors")
    base = dequantized(save_quantized(family, kind, BASE))
    exported("base")
    assert_same_logits(named_class(BASE).from_pretrained(OUT, dtype=torch.float32), base)
    assert_same_logits(coterie.load(BASE, device="cpu"), base)
    trained = write_run()
    exported("tuned", "--merge")
    assert_same_logits(named_class(BASE).from_pretrained(OUT), trained)
    assert "quantization_config" not in read_json(OUT / "config.json")
    merged = load_file(OUT / "model.safetensors")
    assert {n: v.shape for n, v in merged.items()} == {n: v.shape for n, v in original.items()}
    shutil.rmtree(OUT)
    exported("tuned")
    assert_same_logits(peft.PeftModel.from_pretrained(base, OUT), trained)
    assert_same_logits(coterie.load(OUT), trained)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("options", [{"use_dora": True}, {"modules_to_save": ["lm_head"]}])
def test_other_adapters_are_merged_by_peft_into_the_same_files(options):
    shard(save_family("llama3.2", BASE, torch.bfloat16))
    base = named_class(BASE).from_pretrained(BASE, dtype=torch.float32)
    trained = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", **options))
    for weight in adapter_weights(trained).values():
        weight.data += 0.01 * torch.randn_like(weight)
    trained.save_pretrained("adapter")
    exported("adapter", "--merge")
    assert_same_logits(named_class(BASE).from_pretrained(OUT), trained)
    assert tensors_by_file(OUT).keys() == tensors_by_file(BASE).keys()


def test_a_folder_with_a_model_and_an_adapter_can_only_be_merged():
    save_family("qwen3", BASE)
    trained = write_run()
    trained.save_pretrained(BASE)
    assert "holds both a model and an adapter" in export("base").output
    exported("base", "--merge")
    assert not [*OUT.glob("adapter_*")]
    assert_same_logits(named_class(BASE).from_pretrained(OUT), trained)


def test_an_export_removes_the_files_of_an_earlier_one():
    shard(save_family("qwen3", OUT))
    for name in ("preprocessor_config.json", "chat_template.json", "notes.json"):
        (OUT / name).write_text("{}")
    save_family("llama3.2", BASE)
    write_run()
    exported("tuned", "--merge")
    assert {p.name for p in OUT.iterdir()} == {"notes.json", *(p.name for p in BASE.iterdir())}


@pytest.mark.parametrize("flags", [[], ["--merge"]])
def test_every_copy_of_the_template_has_the_options_of_the_run(flags):
    save_family("qwen3", BASE)
    template = "{{ mood }}" + (BASE / "chat_template.jinja").read_text()
    (BASE / "chat_template.jinja").unlink()
    holders = ("chat_template.json", "tokenizer_config.json")
    for path in (BASE / name for name in holders):
        settings = read_json(path) if path.exists() else {}
        path.write_text(json.dumps({**settings, "chat_template": template}))
    (BASE / "generation_config.json").write_text(
        '{"eos_token_id": 9, "top_k": 3, "do_sample": true}'
    )
    write_run(template_options={"mood": "calm"}, data_version=3)
    exported("tuned", *flags)
    tokenizer = transformers.AutoTokenizer.from_pretrained(OUT)
    messages = [{"role": "user", "content": "Hello"}]
    assert tokenizer.apply_chat_template(messages, tokenize=False).startswith("calm")
    for path in (OUT / name for name in holders if (OUT / name).exists()):
        assert read_json(path)["chat_template"] == tokenizer.chat_template
    settings = read_json(OUT / "generation_config.json")
    assert (settings["eos_token_id"], settings["top_k"]) == ([9, 2], 3)


def test_the_licence_of_a_base_on_the_hub_is_downloaded(monkeypatch):
    snapshot = save_family("qwen3", Path("hub/models--org--base/snapshots", COMMIT))
    write_run(model="org/base", revision=COMMIT)
    assert "may lack the licence" in " ".join(exported("tuned", "--merge").split())

    def download(name, revision, file):
        (snapshot / file).touch()
        return snapshot / file

    files = ["LICENSE", "pytorch_model.bin", "original/LICENSE"]
    monkeypatch.setattr(Repository, "_list", lambda self: Listing(COMMIT, files, []))
    monkeypatch.setattr("coterie.data.pretrained.model_files.download_file", download)
    exported("tuned", "--merge")
    assert (OUT / "LICENSE").exists()
    assert not (snapshot / "pytorch_model.bin").exists()


def test_an_adapter_that_peft_does_not_load_is_neither_exported_nor_opened(monkeypatch):
    save_family("qwen3", BASE)
    write_run().save_pretrained("adapter")
    monkeypatch.setattr(
        peft.PeftModel,
        "load_adapter",
        lambda *arguments, **options: SimpleNamespace(missing_keys=[]),
    )
    assert "Export it with --merge" in " ".join(export("tuned").output.split())
    with pytest.raises(JobError, match="PEFT does not load"):
        coterie.load("adapter")


def test_a_layer_that_scales_its_weight_is_not_merged():
    class Scaled(torch.nn.Linear):
        def forward(self, inputs):
            return super().forward(inputs) * 2

    base = torch.nn.Sequential(Scaled(4, 4))
    config = peft.LoraConfig(target_modules=["0"], init_lora_weights=False)
    layers = lora_layers_of(peft.get_peft_model(torch.nn.Sequential(Scaled(4, 4)), config))
    with pytest.raises(JobError, match="not a plain linear layer"):
        check_mergeable(base, layers)
