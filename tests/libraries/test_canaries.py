"""A machine that joins the training or the server of a language model gets no private file."""

from __future__ import annotations

import json
from itertools import product

import pytest

from coterie.serving.loading.source import Source
from tests.support.canary_runs import TRAINING, check, open_job
from tests.support.canary_runs import project as project
from tests.support.llm.chats import byte_tokenizer
from tests.support.llm.hub_cache import save_model

TASK = {"kind": "language_model", "model": "base", "train": "chats.jsonl", "lora": 2}
KINDS = {
    "fine-tuning": {},
    "split model": {"stages": 2},
    "post-training": {"grpo": {"rewards": ["rewards.py:length"]}},
}
REWARDS = "# CANARY<rewards>\ndef length(completions, **_):\n    return [*map(len, completions)]\n"


@pytest.fixture
def shop(project):
    save_model(project.root / "base")
    (project.root / "base/model.safetensors").unlink(missing_ok=True)
    byte_tokenizer("{% for m in messages %}{{ m.content }}</s>{% endfor %}").save_pretrained("base")
    config = json.loads((project.root / "base/config.json").read_bytes())
    project.write("base/config.json", json.dumps({**config, "note": "CANARY<model>"}))
    project.write("rewards.py", REWARDS)
    rows = ({"prompt": f"{n}?", "completion": "Yes", "x": "CANARY<data file>"} for n in range(40))
    project.write("chats.jsonl", "".join(f"{json.dumps(row)}\n" for row in rows))
    return project


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        *product(KINDS, ["nothing", "ship share"]),
        *product(["fine-tuning", "split model"], ["backup", "ship share backup"]),
    ],
)
def test_a_run_hands_out_what_it_has_listed(shop, kind, options):
    job = open_job({**TRAINING, "task": TASK | KINDS[kind]}, options)
    visit = shop.visit_run(job, is_split=kind != "fine-tuning")
    sends_whole = kind == "fine-tuning" or "backup" in options
    check(visit, {"model": sends_whole, "data file": "share backup" in options})


@pytest.mark.parametrize("role", ["replicas", "stages"])
def test_the_server_of_a_run_hands_out_only_the_base_model(shop, role):
    job = open_job({**TRAINING, "task": TASK}, "ship share backup")
    visit = shop.visit_server(Source(shop.root / "runs/shop", "shop", job), role, True)
    check(visit, {"model": role == "replicas"})
