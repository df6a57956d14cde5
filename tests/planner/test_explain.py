from __future__ import annotations

from typing import Any

import pytest

from coterie.planner.explain import MAX_LISTED_LINKS, describe_decisions, explain

Event = dict[str, Any]

EVERY_STEP = "chain(Reduce())"
LOCAL_SGD = "chain(Every(20), Reduce(), Outer(1.0))"


def option(strategy: str, goodput_per_s: float, **fields: Any) -> Event:
    rates = {"throughput_per_s": goodput_per_s, "goodput_per_s": goodput_per_s}
    return {
        "strategy": strategy,
        "shares": {"desk": 200, "pi": 56},
        "round_s": 0.5,
        **rates,
        **fields,
    }


def decision(number: int = 1, **fields: Any) -> Event:
    desk = {"name": "desk", "overhead_s": 0.004, "per_sample_s": 0.0005, "max_batch": 192}
    link = {"a": "desk", "b": "pi", "latency_s": 0.0002, "bytes_per_s": 1.17e8}
    return {
        "seq": 7,
        "kind": "decision",
        "number": number,
        "cause": "pi was lost",
        "chosen": option(LOCAL_SGD, 1000.0, exchange_s=0.02),
        "rejected": [option(EVERY_STEP, 250.0), option(EVERY_STEP, 0.0, refused="pi is full")],
        "reasons": ["20 steps hide the slow link."],
        "world": {"devices": [desk], "links": [link], "batch": 256, "num_train": 1000},
        **fields,
    }


def outcome(number: int, achieved_s: float, predicted_s: float = 0.5) -> Event:
    return {
        "kind": "outcome",
        "decision": number,
        "predicted_round_s": predicted_s,
        "achieved_round_s": achieved_s,
        "error": achieved_s / predicted_s - 1,
    }


def test_a_decision_has_all_its_fields() -> None:
    (found,) = explain([{"kind": "run"}, decision(), outcome(1, 0.55)])
    assert found["number"] == 1
    assert found["cause"] == "pi was lost"
    assert found["inputs"]["batch"] == 256
    assert found["chosen"]["strategy"] == LOCAL_SGD
    assert [rejected["slower"] for rejected in found["rejected"]] == [0.75, 1.0]
    assert found["reasons"] == ["20 steps hide the slow link."]
    assert found["outcome"]["error"] == pytest.approx(0.1)
    assert "seq" not in found["outcome"]


def test_a_decision_without_measurements_has_no_outcome() -> None:
    (found,) = explain([decision(), outcome(2, 0.55)])
    assert found["outcome"] is None
    assert describe_decisions([found])[-1] == "Outcome: not measured."


def test_the_last_outcome_counts() -> None:
    (found,) = explain([decision(), outcome(1, 0.55), outcome(1, 0.6)])
    assert found["outcome"]["achieved_round_s"] == 0.6


def test_an_outcome_belongs_to_the_latest_decision_of_its_number() -> None:
    before, after = explain([decision(1), outcome(1, 0.6), decision(1), outcome(1, 0.7)])
    assert before["outcome"]["achieved_round_s"] == 0.6
    assert after["outcome"]["achieved_round_s"] == 0.7


def test_events_are_left_as_they_were() -> None:
    events = [decision(), outcome(1, 0.55)]
    explain(events)
    assert events == [decision(), outcome(1, 0.55)]


def test_a_decision_is_described_with_its_estimates_and_alternatives() -> None:
    assert describe_decisions(explain([decision(), outcome(1, 0.525)])) == [
        "Decision 1: pi was lost.",
        "Chosen: desk and pi train with local SGD (20 local steps) and batch sizes 200 and 56. "
        f"The full strategy is {LOCAL_SGD}.",
        "Reasons:",
        "  - 20 steps hide the slow link.",
        "Estimates:",
        "  - desk: 4.0 ms per step plus 0.5 ms per sample, or 1,920 samples/s alone at batch size "
        "192. At most 192 samples fit into memory.",
        "  - Link from desk to pi: 117 MB/s, latency 0.2 ms.",
        "Alternatives, by training progress per second:",
        "  - All-reduce on desk, pi would be 4x slower. It would process 250 samples/s.",
        "  - All-reduce on desk, pi is impossible: pi is full.",
        "Outcome: a round took 525 ms, 5% longer than the predicted 500 ms.",
    ]


@pytest.mark.parametrize(
    ("achieved_s", "words"),
    [(0.4, "20% shorter than"), (0.501, "as predicted"), (1.0, "100% longer")],
)
def test_a_prediction_is_compared_with_the_measurement(achieved_s: float, words: str) -> None:
    assert words in describe_decisions(explain([decision(), outcome(1, achieved_s)]))[-1]


def test_many_links_are_summarised() -> None:
    links = [
        {"a": "hub", "b": f"d{k}", "latency_s": 0.001 * (k + 1), "bytes_per_s": 1e6 * (k + 1)}
        for k in range(MAX_LISTED_LINKS + 1)
    ]
    lines = describe_decisions(explain([decision(world={"links": links})]))
    assert f"  - {MAX_LISTED_LINKS + 1} links: 1 to 7 MB/s, latency 1.0 ms to 7.0 ms." in lines


def test_an_assumed_bandwidth_is_named_until_it_is_measured() -> None:
    link = {"kind": "link", "a": "pi", "b": "mac"}
    first, second = explain([{**link, "assumed": True}, decision(), link, decision()])
    assert first["before"] == ["The bandwidth from pi to mac is assumed, and not measured yet."]
    assert second["before"] == []


def test_missing_fields_are_left_out() -> None:
    bare = {"kind": "decision", "number": 3, "world": {"devices": [{"name": "pi"}], "links": [{}]}}
    lines = describe_decisions(explain([{**bare, "rejected": [{"strategy": EVERY_STEP}]}]))
    assert lines == [
        "Decision 3: no cause was recorded.",
        "Chosen: no plan was recorded.",
        "Estimates:",
        "  - pi: not measured.",
        "Alternatives, by training progress per second:",
        "  - All-reduce.",
        "Outcome: not measured.",
    ]


def test_names_cannot_send_control_characters_to_the_terminal() -> None:
    assert "\x1b" not in "".join(describe_decisions(explain([decision(cause="\x1b[2Jlost")])))


def test_trials_and_measurements_are_listed_with_their_decision() -> None:
    noise = {"kind": "noise", "decision": 1, "text": "A batch of 512 would reach more."}
    trial = {"kind": "trial", "decision": 1, "text": "chain(Reduce()) was tried"}
    kept = {"kind": "kept", "decision": 1, "text": "chain(Reduce()) keeps 0.78 of the progress"}
    lines = describe_decisions(explain([decision(), trial, kept, noise, decision(2)]))
    at = lines.index("Trials:")
    assert lines[at + 1 : at + 7] == [
        "  - chain(Reduce()) was tried.",
        "Measured:",
        "  - chain(Reduce()) keeps 0.78 of the progress.",
        "  - A batch of 512 would reach more.",
        "",
        "Decision 2: pi was lost.",
    ]
    assert "Trials:" not in lines[at + 1 :]


def test_observations_are_listed_with_the_decision_that_follows() -> None:
    out = "its updates are 40 times as long as those of others: it is excluded for 60 s"
    observed = [
        {"kind": "trust", "member": "c", "trust": 0.25, "reason": "its updates are long"},
        {"kind": "trust", "member": "c", "trust": 0.0, "reason": out},
        {"kind": "grant", "member": "b", "text": "b is granted 1 cores instead of 2"},
    ]
    doubt = {"kind": "doubt", "text": "links are probed again"}
    before, after = explain([decision(1), *observed, decision(2, cause="c deviated"), doubt])
    assert (before["before"], before["since"]) == ([], [])
    assert describe_decisions([after])[:5] == [
        "Decision 2: c deviated.",
        "Observed before:",
        "  - the weight of c is now 0.25: its updates are long.",
        f"  - c: {out}.",
        "  - b is granted 1 cores instead of 2.",
    ]
    assert describe_decisions([after])[-2:] == ["Observed since:", "  - links are probed again."]
