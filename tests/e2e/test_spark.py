"""Real Spark's output as training data, in folders of parts and through Ray Data."""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from coterie.data.files.sources import DataSource
from coterie.data.tables.records import read_all_columns
from coterie.errors import JobError
from tests.support.ray_guard import starts_ray

NEEDED = {
    "Spark": find_spec("pyspark"),
    "Java": os.environ.get("JAVA_HOME") or shutil.which("java"),
}
MISSING = [name for name, found in NEEDED.items() if not found]
pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {', '.join(MISSING)}"),
]
PAGE = Path(__file__).parents[2] / "docs" / "clusters.md"
CONF = "spark.master local[1]\nspark.ui.enabled false\nspark.driver.host 127.0.0.1\n"
CONF += "spark.driver.extraJavaOptions -XX:TieredStopAtLevel=1\n"  # Short jobs need no optimiser.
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
WRITER = r"""
import json
from pathlib import Path

from pyspark.sql import SparkSession

spark = SparkSession.builder.getOrCreate()
texts = ["plain", 'say "hi"', "a,b", "C:\\dir", "C:\\a, b\\", '\\"']
texts += ["two\nlines", "城市", "a;b|c", None]
keys = ["a/b=c", "50% + é", None, "x:y"]
rows = [(n, n / 8, texts[n % 10], keys[n % 4], n % 3) for n in range(40)]
values = ", ".join(
    "(" + ", ".join("null" if v is None else repr(v) for v in row) + ")" for row in rows
)
frame = spark.sql(
    f"select id, cast(x as double) x, text, key, n from values {values} as t(id, x, text, key, n)"
)
cases = {
    "parquet": ("parquet", {}, ["key", "n"]),
    "zstd": ("parquet", {"compression": "zstd"}, []),
    "default": ("csv", {}, []),
    "no_header": ("csv", {}, ["key"]),
    "header": ("csv", {"header": True, "compression": "gzip"}, ["key", "n"]),
    "doubled": ("csv", {"header": True, "escape": '"', "compression": "bzip2"}, ["n"]),
    "tabs": ("csv", {"header": True, "sep": "\t"}, []),
}
for name, (form, options, partitions) in cases.items():
    for half in ("id < 0", "id < 25", "id >= 25"):  # The first one gives an empty part.
        frame.where(half).write.save(name, form, "append", partitions, **options)
    found = spark.read.load(name, form, multiLine=True, **options)
    cells = [["" if v is None else str(v) for v in row] for row in found.collect()]
    Path(f"{name}.json").write_text(json.dumps([found.columns, *sorted(cells)]))
stream = spark.readStream.schema(frame.schema).parquet("zstd").writeStream
stream.trigger(availableNow=True).start("stream", checkpointLocation="state").awaitTermination()
spark.stop()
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


@starts_ray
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


def test_folders_have_the_rows_that_spark_reads_back(desk: Any, spark: Path) -> None:
    (desk.folder / "write.py").write_text(WRITER, "utf-8")
    written = desk.finish(desk.python("write.py"))
    assert written.code == 0, written.err
    paths = sorted(desk.folder.glob("*.json"))
    assert len(paths) == 7
    for path in paths:
        table = read_all_columns(path.with_suffix(""), [], list)
        found = [[*table.names], *sorted(map(list, table.rows))]
        assert (found, table.notes) == (json.loads(path.read_bytes()), ()), path.stem
        assert len(table.rows) == 40
    with pytest.raises(JobError, match="outdated rows"):
        DataSource.of(desk.folder / "stream").files()
