"""A machine without the Hub trains and serves pretrained models, and resumes from its backup."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
import threading
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from coterie.cluster.received import models
from coterie.config.images_spec import ImagesSpec
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained import weights_hub
from coterie.data.pretrained.base_model import pinned
from coterie.llm.models.model import load_base, load_base_tokenizer
from coterie.tasks.image_models import build_image_model
from tests.support.llm.chats import byte_tokenizer, transformers, write
from tests.support.llm.hub_cache import COMMIT, SIZES, joined, save_in_hub_cache, save_model
from tests.support.llm.hub_cache import empty_machine as empty_machine
from tests.support.private_network import private_network
from tests.support.timed_runs import check_timed_run

CODE = r"coterie join ([0-9]+-[a-z-]+)"
SCRIPT = """
import torch, transformers

model = transformers.AutoModelForCausalLM.from_pretrained("org/base")
tokenizer = transformers.AutoTokenizer.from_pretrained("org/base")
ids = torch.tensor(tokenizer([f"{n:03}" for n in range(40)])["input_ids"])
rows = [{"input_ids": row, "labels": row} for row in ids]
args = transformers.TrainingArguments(
    "out", num_train_epochs=150, save_strategy="no", disable_tqdm=True, use_cpu=True
)
transformers.Trainer(model, args, train_dataset=rows).train()
"""


def test_a_folder_on_the_first_machine_is_loaded_by_tasks_and_by_own_code():
    expected = save_model(Path("first/base")).state_dict()
    Path("first/base/embeddings.safetensors").write_text("not a part of the model")
    spec = pinned(LanguageModelSpec(model="base", train="-"), "first")
    with joined("base"):
        assert load_base_tokenizer(spec, ".")("hi") == byte_tokenizer(None)("hi")
        assert transformers.AutoTokenizer.from_pretrained("base").name_or_path == "base"
        assert not list(Path("cache").rglob("*.safetensors"))
        own = transformers.AutoModelForCausalLM.from_pretrained("base", trust_remote_code=True)
        named = transformers.LlamaForCausalLM.from_pretrained(pretrained_model_name_or_path="base")
        for model in (load_base(spec, "."), own, named):
            torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)
    assert own.name_or_path == own.config.name_or_path == "base"
    with pytest.raises(OSError, match="huggingface"):
        transformers.AutoConfig.from_pretrained("base")


@pytest.mark.parametrize("source", ["run", "own cache", "hub"])
def test_a_model_from_the_hub_travels_only_if_needed(source, monkeypatch):
    expected, before = save_in_hub_cache(Path("hub")), set(Path("hub").rglob("*"))
    if source != "own cache":
        monkeypatch.setattr(models, "cached_snapshot", lambda name, commit: None)
        monkeypatch.setenv(models.SOURCE_VARIABLE, source)
    with joined("org/base"):
        model = load_base(LanguageModelSpec(model="org/base", revision=COMMIT, train="-"), ".")
    assert torch.equal(model.lm_head.weight, expected.lm_head.weight)
    assert Path("cache").exists() == (source == "run")
    assert set(Path("hub").rglob("*")) == before


def test_an_image_model_is_received():
    config = transformers.ViTConfig(**SIZES, image_size=8, patch_size=4, num_hidden_layers=1)
    (expected := transformers.ViTForImageClassification(config)).save_pretrained("first/vit")
    with joined("vit"):
        model = build_image_model(ImagesSpec(train="-", classes=[*"abc"], pretrained="vit"), ".")
    torch.testing.assert_close(model.vit.state_dict(), expected.vit.state_dict())


def test_a_silent_hub_is_not_awaited_for_the_layers_of_a_split_model(monkeypatch):
    is_over = threading.Event()
    monkeypatch.setattr(weights_hub, "PROBE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(weights_hub.HubFile, "_request", lambda *_, **__: is_over.wait(60))
    assert not weights_hub.HubFile("org/base", COMMIT, "model.safetensors").is_reachable()
    is_over.set()


@pytest.fixture
def hosts(tmp_path):
    with private_network(tmp_path, "desk", "laptop") as (desk, laptop):
        save_in_hub_cache(desk.home / ".cache/huggingface/hub")
        save_model(desk.folder / "base")
        write(desk.folder, *({"question": f"{n}?", "answer": "Yup"} for n in range(40)))
        (desk.folder / "train.py").write_text(SCRIPT)
        yield desk, laptop


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "finetune org/base chats.jsonl --epochs 100",
        "finetune base chats.jsonl --epochs 40 --stages 2",
        "run train.py",
    ],
    ids=["whole", "split", "script"],
)
def test_a_run_is_resumed_after_its_machine_is_gone(hosts, command):
    (desk, laptop), (verb, *words) = hosts, command.split()
    run = desk.start(verb, "--invite", "--backup-on=laptop", "--set=checkpoint_every_s=1", *words)
    agent = laptop.start("join", run.await_output(CODE)[1], *["--accept-code"] * (verb == "run"))
    run.await_output("laptop has a copy of step", count=2)
    desk.power_off()
    shutil.rmtree(desk.disk)
    resume = shlex.split(agent.await_output(r"  coterie (train .*)")[1])
    agent.process.send_signal(signal.SIGINT)
    assert agent.wait(60) == 130
    laptop.run("cache", "clear")
    laptop.run(*resume)
    assert "exactly once" in laptop.run("audit", resume[-1])


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--stages=2"]], ids=["whole", "split"])
def test_the_last_checkpoint_is_copied(hosts, options):
    (desk, laptop), words = hosts, ["base", "chats.jsonl", "--steps=7", *options]
    run = desk.start("finetune", *words, "--invite", "--backup-on=laptop")
    assert "copy of the run at step 7" in laptop.run("join", run.await_output(CODE)[1])
    assert run.wait() == 0
    assert "laptop has a copy of step 7" in run.output


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--stages=2"]], ids=["whole", "split"])
def test_a_joined_machine_and_its_backup_get_the_adapter_of_the_last_stage(hosts, options):
    (desk, laptop), peft = hosts, pytest.importorskip("peft")
    base = save_model(desk.folder / "base")
    base.name_or_path = "base"
    tuned = peft.get_peft_model(base, peft.LoraConfig(init_lora_weights=False))
    tuned.save_pretrained(desk.folder / "tuned", save_embedding_layers=False)
    words = [
        "tuned",
        "chats.jsonl",
        "--steps=3",
        "--lr=1e-12",
        f"--agents={len(options)}",
        *options,
    ]
    run = desk.start("finetune", *words, "--invite", "--backup-on=laptop")
    laptop.run("join", run.await_output(CODE)[1])
    assert run.wait() == 0
    best = load_file(desk.folder / "runs/chats/best.safetensors")
    torch.testing.assert_close(best, {name: tuned.get_parameter(name) for name in best})
    resume = shlex.split(re.search(r"To resume there: coterie (train .*)", run.output)[1])
    assert "chosen anew" not in laptop.run(*resume, "--set=until.steps=4")


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("source", ["base", "tuned", "adapter"])
def test_a_replica_gets_its_model_from_the_server(hosts, source):
    desk, laptop = hosts
    if source == "tuned":
        desk.run("finetune", "org/base", "chats.jsonl", "--steps=1", "--name=tuned")
    elif source == "adapter":
        peft, base = pytest.importorskip("peft"), save_model(desk.folder / "base")
        base.name_or_path = "org/base"
        model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM"))
        model.save_pretrained(desk.folder / "adapter", save_embedding_layers=False)
    server = desk.start("serve", source, "--invite")
    laptop.start("join", server.await_output(CODE)[1])
    server.await_output("laptop ready", timeout_s=200)
    cached = {model["name"] for model in json.loads(laptop.run("cache", "--json"))["models"]}
    assert ("base" if source == "base" else "org/base") in cached


@pytest.mark.processes
@pytest.mark.slow
def test_a_long_fine_tuning_passes_its_base_model_on_and_uses_timed_rounds(tmp_path):
    with private_network(tmp_path, "desk", "ann", "bob", mbit_per_s=50) as (desk, *others):
        save_model(desk.folder / "base")
        shard = next((desk.folder / "base").glob("*.safetensors"))
        tensors = {name: each.clone() for name, each in load_file(shard).items()}
        save_file(tensors | {"unused": torch.rand(5 << 20)}, shard, {"format": "pt"})
        records = [{"question": f"{n}?", "answer": "Yup"} for n in range(2200)]
        write(desk.folder, *records[:40])
        (desk.folder / "chats.jsonl").rename(desk.folder / "test.jsonl")
        write(desk.folder, *records[40:])
        for host in (desk, *others):
            host.env["OMP_NUM_THREADS"] = "1"
        # The hosts share their cores, so the planner might otherwise leave some of them out.
        agents = ("--invite", "--set=agents.remote=2", "--set=agents.use_all=true")
        options = ("--validation=test.jsonl", "--epochs=3", "--batch=8", "--lr=1e-4")
        run = desk.start("finetune", "base", "chats.jsonl", *options, *agents)
        joins = [
            host.start("join", run.await_output(CODE, count)[1], "--threads=1")
            for count, host in enumerate(others, 1)
        ]
        for join in joins:
            join.await_output("received the weights")
        (link,) = json.loads(desk.shell("ip -json -stats link show eth0"))
        assert [each.wait() for each in (run, *joins)] == [0, 0, 0], run.output
        evaluation = desk.run("evaluate", "chats", "test.jsonl", "--json").splitlines()[-1]
    assert link["stats64"]["tx"]["bytes"] < 1.5 * shard.stat().st_size
    check_timed_run(desk.folder / "runs/chats", json.loads(evaluation)["test_loss"], num_epochs=3)
