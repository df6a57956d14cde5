"""Every caller of the loader accepts the same pretrained models, and refuses the same ones."""

from __future__ import annotations

import json
import re
import shutil
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.images_spec import ImagesSpec
from coterie.data.pretrained import model_files
from coterie.data.pretrained.received_models import received_model
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError
from coterie.llm.models.model import adapter_weights
from coterie.llm.models.size import model_size
from coterie.llm.training_data.chat_examples import tokenize_file
from coterie.model_split import Shard
from coterie.serving.loading.open import open_model
from coterie.serving.loading.source import Source
from coterie.serving.stages import generation_service
from coterie.split.training.language_model import SplitLanguageModel
from coterie.tasks.image_models import build_image_model
from tests.libraries.tiny_models import bert
from tests.support.llm.chats import byte_tokenizer, transformers, write
from tests.support.llm.encoders import list_modules
from tests.support.llm.exports import write_run
from tests.support.llm.hub_cache import SIZES, joined
from tests.support.llm.hub_cache import empty_machine as empty_machine
from tests.support.llm.language_task import peft, tiny
from tests.support.llm.split_training import job_of

TOKENS = torch.tensor([[3, 1, 4, 5]])
PROMPT = "7?"
WEIGHTS, ADAPTER = "base/model.safetensors", "tuned/adapter_model.safetensors"
MISSING, MISFIT = "is incomplete, because it has no weights for", "does not fit its base model"


def rewrite(path, change):
    weights = {name: value.clone() for name, value in load_file(path).items()}
    save_file(change(weights), path, {"format": "pt"})


def remove(path, pattern):
    rewrite(path, lambda weights: {n: v for n, v in weights.items() if not re.search(pattern, n)})


def save_base(is_for_images=False):
    torch.manual_seed(0)
    sizes = {**SIZES, "num_hidden_layers": 1, "initializer_range": 0.5}
    if is_for_images:
        model = transformers.ViTModel(transformers.ViTConfig(**sizes, image_size=8, patch_size=4))
    else:
        (tokenizer := byte_tokenizer(None)).save_pretrained("base")
        config = transformers.LlamaConfig(
            **sizes, vocab_size=len(tokenizer), tie_word_embeddings=True
        )
        model = transformers.LlamaForCausalLM(config)
    model.save_pretrained("base")
    model.name_or_path = "base"
    return model.eval()


def save_adapter(base, config=None):
    config = config or peft.LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
    (model := peft.get_peft_model(base, config)).save_pretrained("tuned")
    return model.eval()


def command(*words):
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    if result.exit_code:
        raise JobError(" ".join(result.output.split()))
    return result.stdout


def greedy_text(model):
    tokenizer = byte_tokenizer(None)
    tokens = model.generate(input_ids=torch.tensor([tokenizer.encode(PROMPT)]), max_new_tokens=4)
    return tokenizer.decode(tokens[0, -4:], skip_special_tokens=True)


def load(name, expected):
    torch.testing.assert_close(
        coterie.load(name, device="cpu")(TOKENS).logits, expected(TOKENS).logits, atol=1e-4, rtol=0
    )


def predict(name, expected):
    Path("prompts.txt").write_text(PROMPT)
    found = json.loads(command("predict", name, "prompts.txt", "--use=max_tokens=4", "--json"))
    assert json.dumps(greedy_text(expected)) in json.dumps(found)


def chat(name, expected):
    command("chat", name, PROMPT, "--max-tokens=2")


def serve(name, expected):
    found = open_model(name, use={"max_tokens": 4}).predict({"input": np.array([PROMPT], object)})
    assert found["output"][0] == greedy_text(expected)


def evaluate(name, expected):
    command("evaluate", name, "chats.jsonl")


def export(name, expected):
    command("export", name, "--to=huggingface", "--out=exported")
    load("exported", expected)


def embed(name, expected):
    list_modules(Path(name))
    found = open_model(name, use={"pooling": True}).module(TOKENS, torch.ones_like(TOKENS))
    torch.testing.assert_close(found["sentence_embedding"], expected.model(TOKENS)[0].mean(1))


def finetune(name, expected):
    command("finetune", name, "chats.jsonl", "--steps=1", "--agents=1", "--lr=1e-12", "--name=run")
    load("run", expected)


def plan(name, expected):
    assert model_size(ModelSource.named(name), None).params == expected.num_parameters()


def split_training(name, expected):
    job, source = job_of(Path.cwd(), {"model": name}), ModelSource.named(name).to_json()
    shard = SplitLanguageModel.build_shard(job, source, Shard(0, 1, has_ends=True), 32, "cpu")
    torch.testing.assert_close(shard.model.state_dict(), expected.state_dict())


def split_serving(name, expected):
    generation_service.GenerationService(Source.find(name), "best", {}, max_running=1)


def images(name, expected):
    model = build_image_model(ImagesSpec(train="-", classes=[*"abc"], pretrained=name), ".")
    pixels = torch.randn(1, 3, 8, 8)
    torch.testing.assert_close(model.vit(pixels)[0], expected(pixels)[0])


WITH_ADAPTERS = (load, predict, chat, serve, evaluate, export)
FROM_JOBS = (finetune, plan, split_training, images)  # These look up a received model by name.
ERRORS = {
    "complete": None,
    "received": None,
    "incomplete": MISSING,
    "received incomplete": MISSING,
    "misshapen": "do not match its configuration, because .* has the shape",
    "adapter": None,
    "received adapter": None,
    "incomplete adapter": MISSING,
    "partial adapter": MISFIT,
    "surplus adapter": MISFIT,
}


def cases():
    for caller in (*WITH_ADAPTERS, *FROM_JOBS, embed, split_serving):
        for state, error in ERRORS.items():
            is_second_stage = (caller, state) == (finetune, "adapter")
            if caller in WITH_ADAPTERS or is_second_stage or "adapter" not in state:
                # A plan needs only the configuration.
                yield pytest.param(
                    caller,
                    state,
                    None if caller is plan else error,
                    id=f"{caller.__name__}-{state}",
                )
            elif state == "adapter" and caller not in (images, embed):
                remedy = "task.adapter" if caller in FROM_JOBS else "--merge"
                yield pytest.param(caller, state, remedy, id=f"{caller.__name__}-{state}")


@pytest.mark.slow
@pytest.mark.parametrize(("caller", "state", "error"), [*cases()])
def test_all_callers_treat_a_model_alike(caller, state, error):
    write(Path(), *({"question": f"{n}?", "answer": "Yup"} for n in range(4)))
    name, expected = "base", save_base(is_for_images=caller is images)
    norm = "layernorm.weight" if caller is images else "model.norm.weight"
    if "adapter" in state:
        name, expected = "tuned", save_adapter(expected)
    if "incomplete" in state:
        remove(WEIGHTS, f"^{norm}")
    elif "misshapen" in state:
        rewrite(WEIGHTS, lambda weights: weights | {norm: torch.ones(3)})
    elif "partial" in state:
        remove(ADAPTER, "q_proj.lora_B")
    elif "surplus" in state:
        rewrite(ADAPTER, lambda weights: weights | {"base_model.model.score.weight": torch.ones(3)})
    with ExitStack() as stack:
        if "received" in state:
            shutil.move("base", "first/base")
            stack.enter_context(joined("base"))
            if name == "base" and caller not in FROM_JOBS:
                name = str(received_model(name))
        if error:
            stack.enter_context(pytest.raises(JobError, match=error))
        caller(name, expected)


@pytest.mark.parametrize(
    ("file", "pattern", "error"), [(WEIGHTS, "model.norm", MISSING), (ADAPTER, "q_proj", MISFIT)]
)
def test_a_folder_with_a_model_and_an_adapter_needs_the_weights_of_both(file, pattern, error):
    expected = save_adapter(save_base())
    shutil.copytree("tuned", "base", dirs_exist_ok=True)
    load("base", expected)
    remove(Path("base", Path(file).name), pattern)
    with pytest.raises(JobError, match=error):
        coterie.load("base")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("LoraConfig", {"use_dora": True}),
        ("LoraConfig", {"modules_to_save": ["lm_head", "embed_tokens"]}),
        ("LoraConfig", {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}),
        ("LoraConfig", {"target_modules": ["embed_tokens", "lm_head"]}),
        ("LoraConfig", {"trainable_token_indices": [3]}),
        ("IA3Config", {}),
        ("PromptTuningConfig", {"num_virtual_tokens": 2}),
    ],
)
@pytest.mark.parametrize("saves_embeddings", [False, True])
def test_other_kinds_of_adapters_take_effect(kind, options, saves_embeddings):
    model = save_adapter(save_base(), getattr(peft, kind)(task_type="CAUSAL_LM", **options))
    for weight in adapter_weights(model).values():
        weight.data.add_(0.1 * torch.randn_like(weight))
    model.save_pretrained("tuned", save_embedding_layers=saves_embeddings)
    load("tuned", model)


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")
@pytest.mark.parametrize("kind", ["PromptTuning", "PromptEncoder", "PrefixTuning"])
def test_virtual_tokens_do_not_shift_the_labels_of_an_evaluation(kind):
    config = getattr(peft, f"{kind}Config")(task_type="CAUSAL_LM", num_virtual_tokens=3)
    model = save_adapter(save_base(), config)
    write(Path(), {"text": "Seven eggs"})
    (example,), _ = tokenize_file(Path("chats.jsonl"), byte_tokenizer(None), 64)
    tokens, labels = (torch.tensor(example[key])[None] for key in ("input_ids", "labels"))
    labels[0, 0] = -100  # PEFT would predict the first token from the virtual ones.
    found = re.search(r"test_loss\s+(\S+)", command("evaluate", "tuned", "chats.jsonl"))[1]
    assert float(found) == pytest.approx(model(tokens, labels=labels).loss.item(), abs=1e-3)


def test_an_adapter_beside_its_model_is_merged_as_the_error_advises():
    expected = save_adapter(save_base())
    shutil.copytree("base", "both")
    shutil.copytree("tuned", "both", dirs_exist_ok=True)
    with pytest.raises(JobError, match="into a folder of their own"):
        command("export", "both", "--to=huggingface")
    command("export", "tuned", "--to=huggingface", "--merge")
    load("tuned-merged", expected)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("modules", [["q_proj"], ["embed_tokens"]])
def test_an_adapter_with_added_tokens_names_the_size_that_its_base_model_needs(modules):
    base = save_base()
    base.resize_token_embeddings(size := base.config.vocab_size + 2, mean_resizing=False)
    expected = save_adapter(base, peft.LoraConfig(target_modules=modules, init_lora_weights=False))
    with pytest.raises(JobError, match=rf"resize_token_embeddings\({size}\)"):
        coterie.load("tuned")
    (base := save_base()).resize_token_embeddings(size, mean_resizing=False)
    base.save_pretrained("base")
    load("tuned", expected)


@pytest.mark.parametrize("pattern", [r"experts\.1\.", r"experts\.1\.up", "embed_tokens|lm_head"])
def test_fused_and_tied_weights_must_be_complete(pattern):
    (model := tiny("qwen3_moe")).config.tie_word_embeddings = "lm_head" in pattern
    model.save_pretrained("base")
    remove(WEIGHTS, pattern)
    for caller in (load, split_training):
        with pytest.raises(JobError, match=f"{MISSING}|do not match its configuration"):
            caller("base", None)


def test_a_split_run_is_not_merged_into_an_incomplete_model():
    write_run("llama", lora=2)
    remove(WEIGHTS, "model.norm")
    with pytest.raises(JobError, match=MISSING):
        command("export", "split", "--to=huggingface", "--merge")


def test_a_missing_pooler_gives_no_output_unless_a_classifier_needs_it():
    for kind in ("BertModel", "BertForSequenceClassification"):
        bert(kind).save_pretrained(kind)
        remove(f"{kind}/model.safetensors", "pooler")
    assert [*coterie.load("BertModel", device="cpu")(TOKENS)] == ["last_hidden_state"]
    with pytest.raises(JobError, match=MISSING):
        coterie.load("BertForSequenceClassification")


def test_only_an_embedding_model_may_lack_its_head():
    (expected := bert("BertForMaskedLM")).save_pretrained("base")
    remove(WEIGHTS, "^cls")
    with pytest.raises(JobError, match=MISSING):
        coterie.load("base")
    list_modules(Path("base"))
    torch.testing.assert_close(
        coterie.load("base", device="cpu")(TOKENS)[0], expected.bert(TOKENS)[0]
    )


def test_a_truncated_file_is_refused():
    save_base()
    Path(WEIGHTS).write_bytes(Path(WEIGHTS).read_bytes()[:-9])
    with pytest.raises(JobError, match="cannot be loaded"):
        coterie.load("base")


def test_one_format_of_the_weights_is_downloaded_with_all_tokenizer_files(monkeypatch):
    wanted = [
        "source.spm",
        "model.safetensors",
        "1_Pooling/config.json",
        "2_Dense/model.safetensors",
        "additional_chat_templates/a.jinja",
    ]
    others = ["pytorch_model.bin", "own.py", "onnx/config.json", "model.fp16.safetensors"]

    def snapshot(name, revision, with_weights, is_wanted):
        assert [*filter(is_wanted, wanted + others)] == wanted
        return name

    monkeypatch.setattr(model_files, "complete_snapshot", snapshot)
    assert model_files.download.__wrapped__("a/b") == model_files.download_snapshot(
        "a/b", None, True
    )
