"""The summary says how far a policy's return can be trusted."""

from coterie.monitor.summary_table import summary_rows


def test_a_selected_return_comes_with_its_number_of_episodes():
    best = {"metric": "return", "value": 7.1, "metrics": {"return": 7.1, "episodes": 20}}
    assert "20 episodes, so it may be too high" in dict(summary_rows({"best": [best]}))["note"]


def test_the_return_of_new_episodes_comes_with_its_standard_error():
    metrics = {"return": 7.1, "spread": 6.0, "episodes": 10, "check_episodes": 20}
    note = dict(summary_rows({"best": [{"metric": "return", "metrics": metrics}]}))["note"]
    assert "mean of 10 new episodes, with a standard error of 2." in note


def test_other_metrics_get_no_note():
    best = {"metric": "accuracy", "value": 0.9, "metrics": {"accuracy": 0.9}}
    assert "note" not in dict(summary_rows({"best": [best]}))
