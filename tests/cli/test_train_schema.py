"""A table with a date, a text and a price, from training to predictions."""

import contextlib
import csv
from pathlib import Path

import pytest

from coterie.serving.http.response import Refusal
from coterie.serving.loading.open import open_model
from tests.support.commands import coterie, respond
from tests.support.orders import write_orders


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("orders")
    write_orders(folder / "orders.csv")
    with contextlib.chdir(folder):
        return folder, coterie("train orders.csv --label refund --epochs 25").output


@pytest.fixture(autouse=True)
def screen(trained, monkeypatch):
    monkeypatch.chdir(trained[0])
    return " ".join(trained[1].split())


def test_the_schema_is_printed(screen):
    for text in ("ordered date weekday, trend; written day first", "message text", ", in $"):
        assert text in screen


def test_files_and_requests_are_read_as_the_training_data_was():
    rows = [
        ["03/02/2024", "my box was BROKEN again", "$1,000"],
        ["05/02/2024", "my box was fine again", "1,000"],
    ]
    with Path("new.csv").open("w", newline="") as file:
        csv.writer(file).writerows([["ordered", "message", "price"], *rows])
    printed = csv.reader(coterie("predict orders new.csv").stdout.splitlines()[1:])
    expected = [float(row[-1]) for row in printed]
    assert expected == pytest.approx([50, 10], abs=8)
    model = open_model("orders")
    assert not model.batching.obstacle
    for instances in (rows, [["2024-02-03", rows[0][1], 1000], rows[1]]):
        assert respond(model, instances=instances)[:, 0] == pytest.approx(expected, rel=1e-4)
    assert respond(model, instances=[[None] * 3]).shape == (1, 1)
    with pytest.raises(Refusal, match="where a date such as"):
        respond(model, instances=[["02/13/2024", "", 1]])


def test_the_run_can_be_evaluated():
    assert "r2" in coterie("evaluate orders orders.csv").stdout


@pytest.mark.slow
def test_the_run_can_be_exported():
    coterie("export orders --to onnx")
