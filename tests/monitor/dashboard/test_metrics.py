"""Metrics as Prometheus reads them; the Grafana board names only existing ones."""

import json
import re

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coterie.monitor.dashboard.app import PAGE_FOLDER
from coterie.monitor.dashboard.metrics import METRICS, exposition
from tests.support.dashboard import digest_of, event, unequal_run

NAMES = {f"coterie_{name}" for name in METRICS}
RUN = 'a "run"\\'


def scrape(state, *events):
    text = exposition({RUN: (state, digest_of(*unequal_run(), *events))}).decode()
    samples = [s for family in text_string_to_metric_families(text) for s in family.samples]
    assert {sample.labels.pop("run") for sample in samples} == {RUN}
    return {(s.name, *s.labels.values()): s.value for s in samples}


def test_a_running_run_has_every_metric():
    found = scrape(
        "running",
        event("progress", 16, loss=0.5, per_s=9, fraction=0.1, data_epoch=2, metrics={"f1": 0.9}),
        event("checkpoint", 17),
        event("memory", 17, member="fast", used_bytes=1e9),
        event("agent", 18, member="slow", state="lost"),
    )
    assert {name for name, *_ in found} == NAMES
    assert (found["coterie_run_loss",], found["coterie_run_score", "f1"]) == (0.5, 0.9)
    assert (found["coterie_agent_up", "fast"], found["coterie_agent_up", "slow"]) == (1, 0)
    assert found["coterie_agent_compute_seconds_total", "slow"] == pytest.approx(9)


def test_a_run_that_has_ended_has_no_speed_and_no_agents_that_are_up():
    found = scrape("failed")
    assert (found["coterie_run_state", "failed"], found["coterie_run_state", "running"]) == (1, 0)
    assert not [name for name, *_ in found if name.endswith(("_up", "_per_second"))]


def test_the_board_names_existing_metrics():
    board = json.loads((PAGE_FOLDER / "grafana.json").read_text())
    assert set() < set(re.findall(r"coterie_\w+", str(board))) <= NAMES
