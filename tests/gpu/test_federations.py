"""Guests train and send their scores from a GPU."""

import math
from pathlib import Path

import pytest

from tests.support.delivered import command, write_rows
from tests.support.llm.finetuning import base_model as base_model

pytestmark = pytest.mark.slow

TABLE = """
name: federated
task: {kind: table, train: rows.csv, label: city, classes: [Oslo, Lima, 北京],
  columns: [{name: age, bins: [0, 99]}]}
optimizer: torch.optim:SGD
batch: 16
until: {rounds: 1}
federation: {guests: 2, scored_by: guests}
"""


@pytest.mark.parametrize("options", ["", "--set privacy.epsilon=8 --set privacy.unit=record"])
@pytest.mark.parametrize("data", ["rows.csv", "chats.jsonl"])
def test_guests_send_scores(gpu, data, options):
    if data == "rows.csv":
        write_rows("age", "city")
        Path("federated.yaml").write_text(TABLE, "utf-8")
    else:
        command("finetune base --guests 2 --rounds 1 --set federation.local_steps=1 --dry-run")
    options += f" --set task.train={data} --set federation.scored_by=guests"
    metrics = command(f"federate federated.yaml --simulate {options}")["metrics"]
    assert math.isfinite(metrics["capped_loss" if "privacy" in options else "test_loss"])
