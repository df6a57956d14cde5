"""Agents that round differently stay close without regrouping, and real changes are still found."""

from functools import partial

import pytest

from coterie.engines.simulation import simulation
from coterie.engines.simulation.faults import Fault
from coterie.rounds.agents.group import step, timed_rounds
from coterie.rounds.agents.group.worker import Worker
from tests.support.simulated_jobs import job, play, world

DRIFT = 1 + 2**-21  # in each round, so that 1e-4 is exceeded within 210 rounds


@pytest.fixture
def run(monkeypatch):
    """Return a function that trains while `change(member)` gives a factor for the first tensor."""
    finish_round = step.finish_round

    def make_worker(platforms, name, learner, **options):
        ready = learner.ready
        learner.ready = lambda: ready().model_copy(update={"platform": platforms.get(name, "x")})
        return Worker(name, learner, **options)

    def finish_changed(change, member, work, began_s):
        weights = member.learner.trained.parameters[0].detach()
        weights = weights if member.global_params_N is None else member.global_params_N[:12]
        weights.mul_(change(member, work.round))
        return finish_round(member, work, began_s)

    def commit_changed(change, member, *arguments, commit=timed_rounds._commit):
        yield from commit(member, *arguments)
        member.global_params_N[:12].mul_(change(member, member.committed_round))

    def train(change, platforms, steps=250, names="ab", faults=(), **keys):
        monkeypatch.setattr(simulation, "Worker", partial(make_worker, platforms))
        monkeypatch.setattr(step, "finish_round", partial(finish_changed, change))
        monkeypatch.setattr(timed_rounds, "_commit", partial(commit_changed, change))
        made = job(until={"steps": steps}, agents={"use_all": True}, score_every=1000, **keys)
        return play(made, faults, world(names)).outcome

    return train


def drifting(member, number):
    return DRIFT if member.name == "b" else 1.0


def of(outcome, kind):
    return [each for each in outcome.events if each["kind"] == kind]


def distance(outcome):
    first, *others = (each.global_params() for each in outcome.workers.values())
    return max(float((first - each).norm() / first.norm()) for each in others)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        "all-reduce",
        "diloco(2)",
        "parameter-server",
        "chain(Every(2, overlap=1), Reduce(), Outer(1.0))",
        "chain(Timed(4), Reduce(), Outer(1.0))",
        "chain(Every(2), Reduce(transport='server', quorum=1), Outer(1.0))",
    ],
)
def test_drift_is_bounded_without_regrouping(run, strategy):
    outcome = run(drifting, {"b": "y"}, strategy=strategy)
    assert outcome.summary["steps"] == 250
    assert {each.membership.version for each in outcome.workers.values()} == {1}
    assert {(e["source"], *e["members"]) for e in of(outcome, "realignment")} == {("a", "b")}
    rounds = outcome.workers["b"].committed_round
    assert distance(outcome) < min(1e-4, 0.5 * rounds * (DRIFT - 1))


@pytest.mark.slow
@pytest.mark.parametrize("platforms", [{"b": "y", "c": "z"}, {}], ids=["unlike", "like"])
def test_a_scaled_tensor_is_found_at_the_next_check(run, platforms):
    checks = []

    def change(member, number):
        if member.name == "a":
            checks.extend([number] * (number == member.digest_round and number >= 20))
            return 1.001 if number == 20 else 1.0
        return drifting(member, number) if platforms else 1.0

    outcome = run(change, platforms, steps=90, names="abc")
    (found,) = of(outcome, "disagreement")
    assert (found["round"], [*found["members"]]) == (checks[0], ["a"])
    assert [e["member"] for e in of(outcome, "agent") if e["state"] == "healed"] == ["a"]
    assert distance(outcome) <= (1e-4 if platforms else 0)


@pytest.mark.slow
def test_like_platforms_that_round_differently_regroup_once(run):
    outcome = run(drifting, {}, steps=200)
    assert len(of(outcome, "disagreement")) == 1
    assert of(outcome, "realignment")


@pytest.mark.slow
def test_only_an_agent_that_returns_receives_the_state(run):
    outcome = run(drifting, {"b": "y"}, 200, "abc", [Fault("c", 7.0, 0.5)])
    received = [e["member"] for e in of(outcome, "agent") if "received" in e.get("reason", "")]
    assert (received, of(outcome, "disagreement")) == (["c"], [])
    assert distance(outcome) < 1e-4


@pytest.mark.slow
def test_a_restarted_coordinator_still_accepts_rounding(run):
    outcome = run(drifting, {"b": "y"}, faults=[Fault("", 5.0, 0.1, "coordinator")])
    assert outcome.summary["steps"] == 250
    assert not of(outcome, "disagreement")
    assert distance(outcome) < 1e-4


@pytest.mark.parametrize(
    ("platform", "factor", "num_warnings"),
    [("y", 1.0, 1), ("x", 1.0, 0), pytest.param("x", DRIFT, 1, marks=pytest.mark.slow)],
)
def test_a_deterministic_run_says_if_it_may_not_be_repeatable(run, platform, factor, num_warnings):
    def change(member, number):
        return factor if member.name == "b" else 1.0

    outcome = run(change, {"b": platform}, steps=50 if factor == 1 else 120, deterministic=True)
    expected = f"a (x) and b ({platform}) can round differently"
    assert [expected in each["text"] for each in of(outcome, "warning")] == [True] * num_warnings
