"""A Spark DataFrame as training data, by Parquet files and by Arrow."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

NEEDED = {
    "Ray": find_spec("ray"),
    "Spark": find_spec("pyspark"),
    "Java": os.environ.get("JAVA_HOME") or shutil.which("java"),
}
MISSING = [name for name, found in NEEDED.items() if not found]
pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {', '.join(MISSING)}"),
]
PAGE = Path(__file__).parents[2] / "docs" / "guides" / "ray.md"
CONF = "spark.master local[1]\nspark.ui.enabled false\nspark.driver.host 127.0.0.1\n"
NUM_EPOCHS = 20
MODULE = """
from pathlib import Path

import ray.data
from torch import nn

HERE = Path(__file__).parent


def table():
    return ray.data.read_parquet(str(HERE / "train")).select_columns(["inputs", "target"])


def held_out():
    from pyspark.sql import SparkSession

    spark = SparkSession.builder.getOrCreate()
    arrow = spark.read.parquet(str(HERE / "train")).limit(100).toArrow()
    spark.stop()
    return ray.data.from_arrow(arrow)


def net():
    return nn.Linear(8, 2)


def accuracy(predictions, targets):
    return (predictions.argmax(dim=1) == targets).double().mean().item()
"""


@pytest.fixture
def spark(desk: Any, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Spark's settings: one thread on this machine."""
    conf = Path(desk.folder, "conf")
    conf.mkdir()
    (conf / "spark-defaults.conf").write_text(CONF)
    monkeypatch.setenv("SPARK_CONF_DIR", str(conf))
    monkeypatch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    for name in [name for name in os.environ if name.startswith("RAY_")]:
        monkeypatch.delenv(name)
    (desk.folder / "ray_bootstrap_config.yaml").write_text("{}")  # or Ray looks for a cloud
    monkeypatch.setenv("HOME", str(desk.folder))  # no token of somebody's
    monkeypatch.setenv("RAY_TMPDIR", tempfile.gettempdir())  # short: sockets lie below it
    return conf


def test_rows_that_spark_wrote_are_learned_once_each(desk: Any, spark: Path) -> None:
    (script,) = re.findall(r"```python\n(from pyspark.*?)```", PAGE.read_text(), re.DOTALL)
    (desk.folder / "prepare.py").write_text(script.replace("/data/train", f"{desk.folder}/train"))
    written = desk.finish(desk.python("prepare.py"))
    assert written.code == 0, written.err

    (desk.folder / "frame.py").write_text(MODULE)
    names = {"model": "net", "train": "table", "test": "held_out"}
    task = {key: f"frame:{name}" for key, name in names.items()}
    task["metrics"] = {"accuracy": "frame:accuracy"}  # type: ignore[assignment]
    words = {"until": {"epochs": NUM_EPOCHS}, "agents": {"local": 1, "join_timeout_s": 120.0}}
    finished = desk.train(desk.job(task=task, batch=50, **words))
    assert finished.code == 0, finished.err
    assert finished.answer["epochs"] == NUM_EPOCHS
    assert finished.answer["metrics"]["accuracy"] > 0.8  # rows and answers belong together
    assert not desk.await_empty()
