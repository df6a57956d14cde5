"""Datasets on the Hub, through the real client and a local stand-in for the server."""

from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from coterie.cli import app
from coterie.data.files import hub_dataset
from coterie.data.files.sources import DataSource
from coterie.data.tables.records import read_records
from coterie.errors import JobError
from tests.support.llm.hub_datasets import NAME, NEW, OLD, constants
from tests.support.llm.hub_datasets import hub as hub


def count_rows(name):
    return len(read_records(DataSource.of(name), ["x", "y"]).rows)


def test_a_job_keeps_its_commit_and_then_needs_no_connection(hub):
    done = CliRunner().invoke(app, ["init", f"{NAME}#en", "--label", "y"])
    assert done.exit_code == 0, done.output
    task = yaml.safe_load(Path("sales.yaml").read_text())["task"]
    assert task["train"] == f"{NAME}@{OLD}#en/train"
    assert task["test"] == f"{NAME}@{OLD}#en/validation"
    hub.main, hub.requests = NEW, []
    hub_dataset._listing.cache_clear()
    assert (count_rows(task["train"]), hub.requests) == (50, [])
    assert count_rows(f"{NAME}#en") == 25


@pytest.mark.parametrize("setting", [("HF_HUB_OFFLINE", True), None], ids=["offline", "outage"])
def test_a_cached_dataset_opens_without_the_hub(hub, monkeypatch, setting):
    assert count_rows(f"{NAME}#en") == 50
    hub_dataset._listing.cache_clear()
    hub.is_down = True
    if setting:
        monkeypatch.setattr(constants, *setting)
    assert (count_rows(f"{NAME}#en"), hub.clock.now_s) == (50, 0)
    with pytest.raises(JobError, match="The dataset could not be downloaded"):
        count_rows(f"{NAME}#de")


def test_a_model_is_trained_and_used_on_splits():
    def coterie(command):
        done = CliRunner().invoke(app, command.split())
        assert done.exit_code == 0, done.output
        return done

    coterie(f"train {NAME}#en --label y --set until.steps=1")
    assert len(coterie(f"predict sales {NAME}#en/validation").stdout.splitlines()) == 11
    assert "was trained on this data" in coterie(f"evaluate sales {NAME}#en").stderr


def test_the_validation_split_is_used_unless_a_split_is_named():
    assert count_rows(DataSource.of(f"{NAME}#en").held_out_split()) == 10
    assert DataSource.of(f"{NAME}#en/train").held_out_split() is None
    assert count_rows(f"{NAME}#de") == 1


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        (NAME, "has the configurations en, de"),
        (f"{NAME}#en/test", "no split test, but it has train, validation"),
        (f"{NAME}@v9", "does not have this revision"),
        ("hf://datasets/shop/other", "nor a repository on the Hugging Face Hub"),
        ("hf://shop/sales", "Write hf://datasets/OWNER/NAME"),
    ],
)
def test_a_wrong_name_is_explained(name, problem):
    with pytest.raises(JobError, match=problem):
        count_rows(name)
