"""The examples from real work, in their small form."""

import importlib
from pathlib import Path

import pytest

from coterie.monitor.plots.comparison import choose_curves, read_runs

FOLDER = Path(__file__).parents[2] / "examples" / "21_applications"

pytestmark = pytest.mark.processes


@pytest.fixture
def results_of(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(FOLDER)

    def run(name):
        monkeypatch.setattr("sys.argv", [str(FOLDER / f"{name}.py")])  # agents look beside it
        monkeypatch.setattr("__main__.__file__", str(FOLDER / f"{name}.py"), raising=False)
        return importlib.import_module(name).main(is_small=True).values()

    return run


def test_each_has_100_lines_at_most():
    assert max(path.read_bytes().count(b"\n") for path in FOLDER.glob("*.py")) <= 100


@pytest.mark.slow
def test_both_methods_hear_worn_bearings(results_of):
    assert min(results_of("predictive_maintenance")) > 0.6  # a third is chance


@pytest.mark.slow
def test_two_agents_learn_a_table_as_one_does(results_of):
    means, one, two = results_of("recommendation")
    assert 0.5 < one < 0.8 * means
    assert two == pytest.approx(one, abs=0.05)


@pytest.mark.slow
def test_a_split_model_answers_as_the_whole_one(results_of):
    *_, whole, split = results_of("split_vision")
    assert whole > 0.2  # a tenth is chance
    assert split == pytest.approx(whole, abs=0.01)


@pytest.mark.slow
def test_banks_learn_more_together(results_of):
    alone, _, _, federated, attacked, defended = results_of("credit_risk")
    assert federated > alone
    assert defended > attacked
    (run,) = read_runs([Path("runs/credit-2")])
    assert choose_curves([run], ())[1] == "eval/auc"
    assert [point.step for point in run.points["train/round_loss"]] == list(range(1, 9))
