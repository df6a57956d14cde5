"""Ray starts only in a network namespace without a route out."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import ray_guard
from tests.support.manual import ROOT

USES_RAY = re.compile(
    r"^\s*(import|from) (ray|flwr\.simulation)\b|ray\.scripts|ray_bed import|flower-simulation"
    r'|(find_spec|importorskip)\("ray\b',
    re.MULTILINE,
)


@pytest.mark.parametrize(
    ("interfaces", "may_start"),
    [
        ({"lo": True}, True),
        ({"lo": True, "sit0": False}, True),
        ({"lo": True, "eth0": True}, False),
        ({}, False),
    ],
)
def test_only_loopback_may_be_up(interfaces, may_start, monkeypatch):
    stats = {name: SimpleNamespace(isup=is_up) for name, is_up in interfaces.items()}
    monkeypatch.setattr("psutil.net_if_stats", lambda: stats)
    monkeypatch.setattr(ray_guard, "find_spec", lambda name: object())
    assert (not ray_guard.why_no_ray()) == may_start


def test_every_file_that_uses_ray_has_the_guard():
    patterns = "tests/**/test_*.py", "benchmarks/**/*.py", "examples/**/*.py"
    paths = {path for pattern in patterns for path in ROOT.glob(pattern)} - {Path(__file__)}
    texts = {path: path.read_text("utf-8") for path in paths}
    users = [path for path, text in texts.items() if "ray" in text or "flwr" in text]
    users = [path for path in users if USES_RAY.search(texts[path])]
    assert ROOT / "tests/e2e/test_spark.py" in users
    assert [path for path in users if "starts_ray" not in texts[path]] == []
