"""The README's commands run on a GPU, offline and without a compiler.

The suite `newest` runs these tests with the releases that a new installation gets.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import sys
import urllib.request
from pathlib import Path

import pytest
import transformers

from tests.support.emulated_cuda import STARTUP
from tests.support.image_jobs import write_images
from tests.support.manual import ROOT, blocks
from tests.support.readme_steps import INVITE, await_text, join_by_code, write_language_model

pytestmark = [pytest.mark.slow, pytest.mark.processes]

HUB_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DEVICE = "Emulated GPU"
TINY_ENCODER = {
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}


@pytest.fixture(autouse=True)
def _new_machine(gpu, tmp_path, monkeypatch):
    """The emulator was compiled before, and its folder has the only programs besides Python's."""
    monkeypatch.setenv("PATH", os.pathsep.join([str(STARTUP), str(Path(sys.executable).parent)]))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    for name in ("USE_HUB_KERNELS", "KERNELS_CACHE", "CC", "CXX"):
        monkeypatch.delenv(name, raising=False)
    assert not any(map(shutil.which, ("cc", "gcc", "clang")))


def readme_words(start):
    """Return the arguments of the first command that begins so, with a local model."""
    lines = "".join(blocks(ROOT / "README.md", "sh")).replace(HUB_MODEL, "./model").splitlines()
    line = next(each for each in lines if each.startswith(f"coterie {start}"))
    return shlex.split(line, comments=True)[1:]


def succeed(desk, *words):
    finished = desk.run(*words)
    assert finished.code == 0, finished.out + finished.err
    return finished.out + finished.err


def served_response(desk, *words):
    server = desk.start(*words, "--port=0", "--json")
    url = await_text(server.stdout, r"http://127\.0\.0\.1:\d+")
    body = {"model": words[1], "messages": [{"role": "user", "content": "1"}], "max_tokens": 2}
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(
        f"{url}/v1/chat/completions", json.dumps(body).encode(), headers
    )
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        reply = json.load(response)
    server.send_signal(signal.SIGINT)
    assert DEVICE in desk.finish(server).err
    return reply


def test_a_model_is_tuned_and_responds(desk):
    write_language_model(desk.folder)
    assert DEVICE in succeed(desk, *readme_words("finetune"), "--steps=2")
    assert DEVICE in succeed(desk, *readme_words("chat"), "1", "--max-new-tokens=2")
    assert served_response(desk, *readme_words("serve"))["choices"][0]["finish_reason"]


@pytest.mark.parametrize("options", ["", "--stages=2"])
def test_another_machine_joins(desk, options):
    write_language_model(desk.folder)
    words = readme_words("finetune ./model chats.jsonl --name second")
    run = desk.start(*words, *INVITE[1:], "--steps=2", *options.split())
    for finished in map(desk.finish, [join_by_code(desk, desk, run, "second"), run]):
        assert finished.code == 0, finished.out + finished.err
    assert "other" in {event.get("member") for event in desk.events("second")}


def test_a_model_learns_from_a_teacher_and_from_rewards(desk):
    write_language_model(desk.folder)
    words = ("finetune", "./model", "problems.jsonl", "--steps=1", "--max-new-tokens=2")
    succeed(desk, *words, "--name=taught", "--teacher=./model")
    succeed(desk, *words, "--name=rewarded", "--reward=number")


def test_a_pretrained_model_learns_photos(desk):
    write_images(str(desk.folder / "photos"), ["cat", "dog"])
    config = transformers.ViTConfig(**TINY_ENCODER, image_size=16, patch_size=8)
    transformers.ViTForImageClassification(config).save_pretrained(desk.folder / "vit")
    processor = {"image_processor_type": "ViTImageProcessor", "size": 16}
    (desk.folder / "vit/preprocessor_config.json").write_text(json.dumps(processor))
    assert DEVICE in succeed(desk, "train", "photos", "--model=./vit", "--epochs=1")
    assert "0.png" in succeed(desk, "predict", "photos", "photos/cat")


def test_a_hub_task_predicts(desk):
    write_language_model(desk.folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(desk.folder / "model", pad_token="</s>")
    tokenizer.save_pretrained(desk.folder / "model")
    labels = dict(enumerate(["O", "B-PER"]))
    config = transformers.BertConfig(**TINY_ENCODER, vocab_size=64, id2label=labels)
    transformers.BertForTokenClassification(config).save_pretrained(desk.folder / "model")
    (desk.folder / "news.txt").write_text("1 2 3\n")
    assert DEVICE in succeed(desk, "predict", "./model", "news.txt", "--outputs", "entities")
