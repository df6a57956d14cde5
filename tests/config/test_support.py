"""Every row of the table of unsupported combinations is really refused, or reported."""

import re
from pathlib import Path

import pytest

from coterie.config.job import parse_job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.support import RESTRICTIONS, ignored_settings
from coterie.config.table_spec import TableSpec
from coterie.deploy.cluster_job import cluster_job
from coterie.errors import JobError
from tests.support.refusals import refusal

TASK = {"model": "m:net", "train": "m:train", "test": "m:test"}
PLAIN = {"name": "j", "task": TASK, "optimizer": "m:sgd", "batch": 8, "until": {"minutes": 1}}
SCRIPT = {"path": "s.py", "digest": "0"}
TABLE = {"train": "t.csv", "label": "y", "columns": [{"name": "x", "type": "text"}]}
PAIRS = {"kind": "language_model", "model": "base", "train": "records.jsonl"}
GUESTS = {"guests": 9}
NOISE = {"epsilon": 8, "noise": 1.0}
# A valid job of each kind, and the values with which it gets each feature.
KINDS = {
    "script": {"script": SCRIPT, "task": None, "optimizer": None},
    "single": {"agents": {"local": 1}},
    "separate": {"task": {"kind": "separate", "tasks": {"a": TASK}}},
    "federation": {"federation": GUESTS},
    "blocks": {"federation": GUESTS},
    "scaffold": {"federation": {**GUESTS, "algorithm": "scaffold"}},
    "privacy": {"federation": GUESTS, "privacy": {"secure_aggregation": True}},
    "epsilon": {"federation": GUESTS, "privacy": NOISE},
    "secure": {"federation": GUESTS, "privacy": {**NOISE, "secure_aggregation": True}},
    "guest-privacy": {"federation": GUESTS, "privacy": NOISE},
    "deterministic": {"deterministic": True, "strategy": "all-reduce"},
    "policies": {"task": {"kind": "reinforcement", "environment": "CartPole-v1"}},
    "clustering": {"task": {"kind": "clusters", **TASK}},
    "several": {"task": {"trunk": "m:trunk", "tasks": {"a": TASK}}},
    "ray": {"engine": {"kind": "ray"}},
    "post-training": {"task": {**PAIRS, "dpo": {}}},
    "online": {"task": {**PAIRS, "grpo": {"rewards": ["exact"]}}},
}
BY_GUESTS = {"scored_by": "guests"}
FEATURES = {
    "federation/task.lora": {"task": {**PAIRS, "lora": None}},
    "federation/task.chat_template": {"task": {**PAIRS, "chat_template": "x"}},
    "federation/task.bits": {"task": {**PAIRS, "bits": 4}},
    "federation/scored_by": {"federation": {**BY_GUESTS, "personal": ["head.*"]}},
    "federation/auroc": {
        "federation": BY_GUESTS,
        "task": {"kind": "table", **TABLE},
        "best": "auroc",
    },
    "federation/until": {"federation": BY_GUESTS, "privacy": NOISE, "until": {"patience": 2}},
    "patience": {"until": {"patience": 2}},
    "federation": {"federation": GUESTS},
    "task.lora.dropout": {"task": {"lora": {"dropout": 0.1}}},
    "full": {"task": {"lora": None}},
    "max_lag": {"task": {"grpo": {"rewards": ["exact"], "max_lag": 2}}, "exact": True},
    "max_turns": {"task": {"grpo": {"rewards": ["exact"], "max_turns": 2}}},
    "test_loss": {"best": "test_loss"},
    "task": {"task": TASK},
    "task.blocks": {"task": {"blocks": "layers"}},
    "task.split_column": {"task": TableSpec(**TABLE, split="time", split_column="day")},
    "task.forecast": {
        "task": TableSpec(
            **TABLE | {"columns": [{"name": "t", "type": "date"}]},
            forecast={
                "horizon": 1,
                "time": "t",
                "test_from": "2024-01",
                "validation": 1,
                "context": 1,
            },
        )
    },
    "task.columns": {
        "task": TableSpec(**TABLE | {"columns": [{"name": "u", "type": "category", "factors": 4}]})
    },
    "task.pretrained": {"task": TableSpec(**TABLE, pretrained="bert")},
    "task.kind": {"task": {"kind": "clusters"}},
    "optimizer": {"optimizer": "m:sgd"},
    "scheduler": {"scheduler": "m:schedule"},
    "scheduler.every": {"scheduler": {"call": "m:schedule", "every": "step"}},
    "plateau": {"scheduler": "torch.optim.lr_scheduler:ReduceLROnPlateau"},
    "script": KINDS["script"],
    "precision": {"task": LanguageModelSpec(model="base", train="chats.jsonl")},
    "policies/precision": {"task": {"precision": "bfloat16"}},
    "clustering/precision": {"task": {"precision": "float16"}},
    "epsilon/task.precision": {"task": {"precision": "bfloat16"}},
    "task.precision": {"task": {"precision": "float16"}},
    "float16": {"task": {"precision": "float16"}},
    "head-precision": {"task": {"tasks": {"a": {**TASK, "precision": "bfloat16"}}}},
    "exact": {"exact": True},
    "trade_quality": {"trade_quality": True},
    "share_data": {"share_data": True},
    "backup_on": {"backup_on": "laptop"},
    "ranks": {"ranks": 2},
    "restore_from": {"restore_from": "script"},
    "script_mode": {"script_mode": "real-ranks"},
    "baselines": {"baselines": ["solo"]},
    "score_every": {"score_every": 2},
    "loss_reduction": {"loss_reduction": "sum"},
    "script/loss_reduction": {"loss_reduction": "sum", "script_mode": "real-ranks"},
    "script/restore_from": {"restore_from": "script", "script_mode": "shared-batches"},
    "strategy": {"strategy": "all-reduce"},
    "auto": {"strategy": "auto"},
    "deterministic": {"deterministic": True},
    "drill": {"drill": {"kill": "agent-0"}},
    "engine": KINDS["ray"],
    "agents": {"agents": 2},
    "agents.spares": {"agents": {"spares": 1}},
    "agents.speeds": {"agents": {"speeds": [1]}},
    "agents.use_all": {"agents": {"use_all": True}},
    "knowledge": {"knowledge": {}},
    "privacy": {"privacy": NOISE},
    **{
        name: {"federation": settings}
        for name, settings in {
            "algorithm": {"algorithm": "fednova"},
            "cohort": {"cohort": 5},
            "proximal_mu": {"proximal_mu": 0.5},
            "masked_norm": {"masked_norm": 2},
            "local_epochs": {"local_epochs": 2, "local_steps": 3},
            "federation.rule": {"rule": "median"},
            "federation.buffer": {"buffer": 3},
            "federation.quorum": {"quorum": 3},
            "federation.max_staleness": {"max_staleness": 1},
            "federation.max_norm_ratio": {"max_norm_ratio": 2},
            "federation.max_weight_ratio": {"max_weight_ratio": 2},
            "federation.share_scores": {"share_scores": True},
        }.items()
    },
}


@pytest.mark.parametrize("key", [key for key, row in RESTRICTIONS.items() if row.applies])
def test_a_row_about_the_job_alone_is_refused_or_reported(key):
    row, (kind, _, feature) = RESTRICTIONS[key], key.partition("/")
    values = {**PLAIN, **KINDS.get(kind, {})}
    assert ignored_settings(parse_job(values)) == []
    for name, value in (FEATURES.get(key) or FEATURES[feature]).items():
        is_section = isinstance(value, dict) and values.get(name) and "train" not in value
        values[name] = {**values[name], **value} if is_section else value
    if row.is_ignored:
        assert ignored_settings(parse_job(values)) == [row.message()]
    else:
        with pytest.raises(JobError, match=re.escape(row.message())):
            parse_job(values)


def test_each_other_row_is_provoked_by_the_test_of_the_code_that_checks_it():
    """These tests need a model, a strategy or a run, and expect `refusal(KEY)`."""
    tests = "".join(path.read_text() for path in Path(__file__).parents[1].rglob("test_*.py"))
    provoked = set(re.findall(r'refusal\("([a-z-]+/[^"]+)"\)', tests))
    assert provoked == {key for key, row in RESTRICTIONS.items() if not row.applies}


def test_a_cluster_chooses_the_names_of_agents():
    task = {"trunk": "m:trunk", "tasks": {"a": TASK}, "place": {"a": ["agent-0"]}}
    with pytest.raises(JobError, match=refusal("deploy/task.place")):
        cluster_job(parse_job({**PLAIN, "task": task}), ".", 2)
