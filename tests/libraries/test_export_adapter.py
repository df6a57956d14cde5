"""An exported folder holds one model, which stops where its responses end."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.adapter_folder import apply_adapter
from coterie.llm.export.adapter import lora_layers_of, save_adapter
from coterie.llm.training.lora_targets import with_adapter
from tests.libraries.families import family_config
from tests.support.llm.chats import byte_tokenizer, transformers
from tests.support.llm.exports import export
from tests.support.llm.language_task import tiny


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    """A base model without a chat template, and an adapter with one."""
    monkeypatch.chdir(tmp_path)
    tiny("llama").save_pretrained("base")
    byte_tokenizer(None).save_pretrained("base")
    base = transformers.AutoModelForCausalLM.from_pretrained("base")
    with_adapter(base, LoraSpec(rank=2)).save_pretrained("adapter")
    byte_tokenizer().save_pretrained("adapter")


def test_a_merged_adapter_folder_stops_at_the_end_of_its_turn():
    assert export("adapter", "--merge", "--out", "out").exit_code == 0
    end = byte_tokenizer().convert_tokens_to_ids("<end>")
    assert end in transformers.GenerationConfig.from_pretrained("out").eos_token_id


def test_an_export_does_not_inherit_the_template_of_the_one_that_it_replaces():
    assert export("adapter", "--merge", "--out", "out").exit_code == 0
    Path("out/notes.txt").touch()
    assert export("base", "--out", "out").exit_code == 0
    assert not transformers.AutoTokenizer.from_pretrained("out").chat_template
    assert Path("out/notes.txt").exists()


def test_merging_does_not_overwrite_the_base_model():
    assert export("adapter", "--merge", "--out", "base").exit_code != 0


def test_an_adapter_keeps_the_special_tokens_that_only_the_type_of_its_base_implies():
    config = transformers.GPT2Config(vocab_size=4, n_embd=8, n_layer=1, n_head=1, eos_token_id=3)
    transformers.GPT2LMHeadModel(config).save_pretrained("gpt2")
    vocabulary = {"a": 0, "b": 1, "ab": 2, "<|endoftext|>": 3}
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[("a", "b")]).save_pretrained("gpt2")
    Path("gpt2/tokenizer_config.json").write_text('{"model_max_length": 1024}')  # as on the Hub
    base = transformers.AutoModelForCausalLM.from_pretrained("gpt2")
    with_adapter(base, LoraSpec(rank=2)).save_pretrained("tuned")
    assert export("tuned", "--out", "out").exit_code == 0
    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    assert tokenizer.bos_token == tokenizer.eos_token == "<|endoftext|>"


def with_shared_experts():
    """Return a model whose dense layers have the same names as the weights of its experts."""
    return transformers.AutoModelForCausalLM.from_config(family_config("deepseek-v3"))


def test_an_adapter_with_shortened_names_gets_no_further_layers():
    trained = with_adapter(with_shared_experts(), LoraSpec(rank=2))
    trained.save_pretrained("short")
    assert "down_proj" in trained.active_peft_config.target_modules
    opened = apply_adapter(with_shared_experts(), Path("short"))
    assert lora_layers_of(opened).keys() == lora_layers_of(trained).keys()


def test_peft_opens_an_exported_adapter_without_adapting_experts():
    import peft

    trained = with_adapter(with_shared_experts(), LoraSpec(rank=2))
    save_adapter(trained, with_shared_experts(), lambda name: name, Path("exported"))
    opened = peft.PeftModel.from_pretrained(with_shared_experts(), "exported")
    assert lora_layers_of(opened).keys() == lora_layers_of(trained).keys()
