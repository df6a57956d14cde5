"""`exact` limits the strategies, and a run without it says when it is approximate."""

from itertools import combinations
from pathlib import Path

import pytest

from coterie.cli.training.train import ScriptOptions
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import launch, script_job
from coterie.planner.exact import approximation_notice
from coterie.sync.parser import parse
from tests.support.coordinator_harness import SCRIPT_JOB


@pytest.mark.slow
@pytest.mark.parametrize("exact", [False, True])
def test_auto_is_exact_or_says_once_that_it_is_not(harness, exact):
    h = harness(until={"epochs": 1e5}, strategy="auto", exact=exact)
    h.default_sample_s, h.num_train = 0.05, 3_200
    h.run_until_training()
    h.run_until(lambda: h.now_s > 170)  # long enough for a trial of compression
    strategies = {block["strategy"] for block in h.events_of("block")}
    assert (strategies == {"chain(Reduce())"}) == exact
    assert len(h.events_of("approximate")) == (not exact)


def test_the_notice_names_what_changes_the_optimisation():
    assert "uses local steps and compression" in approximation_notice(parse("diloco-int8(8)"), 2)
    assert "uses local steps to" in approximation_notice(parse("diloco(8)"), 1)
    assert not approximation_notice(parse("chain(Reduce(transport='server'))"), 3)


@pytest.mark.parametrize("strategy", ["all-reduce-fp16", "local-sgd(2)", "parameter-server(2)"])
def test_an_approximate_strategy_is_refused_before_the_run(tmp_path, strategy):
    job = script_job(
        Path(__file__), [], {}, ScriptOptions(strategy=strategy, exact=True).overrides()
    )
    with pytest.raises(JobError, match="does not equal training on one machine"):
        launch(job, tmp_path, None, print)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("bytes_per_s", "is_exact"), [(4e3, True), (100.0, False)])
def test_a_script_stays_exact_unless_an_approximation_gains_much(harness, bytes_per_s, is_exact):
    h = harness(**{**SCRIPT_JOB, "strategy": "auto"}, trade_quality=True)
    h.default_sample_s, h.num_train, h.num_script_epochs = 0.005, 3_200, 100
    h.bytes_per_s = dict.fromkeys(map(frozenset, combinations(h.names, 2)), bytes_per_s)
    h.run_until_training()
    decision = h.run.planning.decisions[0]
    assert (decision.chosen.strategy == "chain(Reduce())") == is_exact
    assert any("for a script only if" in each for each in decision.reasons) == is_exact
    assert not decision.reasons[0].startswith("As requested")
