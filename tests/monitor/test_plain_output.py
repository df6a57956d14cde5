"""Logs stay short, and the summary says which weights its figures describe."""

import io
import itertools

import pytest

from coterie.monitor.screen import PlainScreen
from coterie.monitor.summary_table import summary_rows

BEST = {"path": "best.safetensors", "metric": "accuracy", "value": 0.9, "step": 5}
METRICS = {"test_loss": 0.25, "accuracy": 0.9}


def printed_times_s(kind, times_s):
    screen = PlainScreen(file := io.StringIO())
    screen.show({"kind": "run", "time_s": 0})
    for time_s in times_s:
        size = file.tell()
        screen.show({"kind": kind, "time_s": time_s, "step": time_s, "text": "text"})
        if file.tell() > size:
            yield time_s


@pytest.mark.parametrize("kind", ["progress", "best", "serving", "script_progress", "checkpoint"])
def test_frequent_lines_become_rarer_but_never_stop(kind):
    times_s = [*printed_times_s(kind, range(900, 900 + 7200, 2))]
    gaps_s = [after - before for before, after in itertools.pairwise(times_s)]
    assert gaps_s == sorted(gaps_s)
    assert (gaps_s[0] <= 10, gaps_s[-1], len(times_s) < 50) == (True, 600, True)


@pytest.mark.parametrize("kind", ["said", "warning", "error"])
def test_other_lines_are_all_printed(kind):
    assert [*printed_times_s(kind, range(100))] == [*range(100)]


def test_the_last_checkpoint_is_printed_once():
    screen = PlainScreen(file := io.StringIO())
    for step in (1, 700, 711, 722):
        screen.show({"kind": "checkpoint", "time_s": step, "step": step})
    for kind in ("stopped", "summary"):
        screen.show({"kind": kind, "time_s": 800})
    assert [file.getvalue().count(f"step {step}") for step in (700, 711, 722)] == [1, 0, 1]


def test_the_result_describes_the_weights_that_predict():
    last = {"accuracy": 0.7, "test_loss": 0.5}
    rows = dict(summary_rows({"metrics": last, "best": [{**BEST, "metrics": METRICS}]}))
    assert rows["result"] == "accuracy 0.9, test_loss 0.25 (best weights)"
    assert rows["last"] == "accuracy 0.7, test_loss 0.5"


def test_equal_metrics_are_not_repeated():
    summary = {"metrics": METRICS, "best": [{**BEST, "metrics": METRICS}]}
    assert [*dict(summary_rows(summary))] == ["result", "best"]


@pytest.mark.parametrize(
    "best", [[], [BEST], [{**BEST, "path": "best-a.safetensors", "metrics": METRICS}]]
)
def test_any_other_result_says_what_it_describes(best):
    rows = dict(summary_rows({"metrics": {"accuracy": 0.7}, "best": best}))
    assert rows["result"] == "accuracy 0.7 (last evaluation)"
