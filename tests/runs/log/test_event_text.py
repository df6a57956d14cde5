from __future__ import annotations

from typing import Any

import pytest

from coterie.runs.log.event_text import describe_event, format_duration


@pytest.mark.parametrize(
    ("event", "label", "text"),
    [
        (
            {"kind": "term", "number": 3, "members": ["ann", "bob"], "by_star": True},
            "group",
            "version 3: ann bob, through a parameter server",
        ),
        (
            {"kind": "reach", "text": "ann cannot dial the agents on 10.0.0.2"},
            "network",
            "ann cannot dial the agents on 10.0.0.2",
        ),
        (
            {"kind": "run", "name": "digits", "agents": ["a", "b"], "until": {"accuracy": 0.97}},
            "run",
            "digits, 2 agents, until accuracy 0.97",
        ),
        (
            {"kind": "agent", "member": "pi", "state": "lost", "reason": "its process ended"},
            "lost",
            "pi: its process ended",
        ),
        (
            {"kind": "decision", "cause": "pi was lost", "chosen": {"shares": {"a": 9, "b": 0}}},
            "new plan",
            "a trains alone with batch size 9, because pi was lost.",
        ),
        (
            {"kind": "outcome", "predicted_round_s": 0.5, "achieved_round_s": 0.55},
            "outcome",
            "500 ms per round predicted, 550 ms measured (+10%)",
        ),
        (
            {"kind": "checkpoint", "step": 1200, "num_bytes": 12_300_000, "seconds": 0.21},
            "checkpoint",
            "step 1,200, 12.3 MB in 210 ms",
        ),
    ],
)
def test_events_in_words(event: dict[str, Any], label: str, text: str) -> None:
    told = describe_event(event)
    assert told is not None
    assert (told.label, told.text) == (label, text)


@pytest.mark.parametrize("kind", ["progress", "committed", "epoch", "of tomorrow", None])
def test_what_is_not_worth_a_line_has_none(kind: str | None) -> None:
    assert describe_event({"kind": kind}) is None


KINDS = "run agent measured decision outcome term window scores fault pause epoch checkpoint error"


@pytest.mark.parametrize("kind", [*KINDS.split(), "warning", "stopped"])
def test_missing_fields_are_blanks_not_errors(kind: str) -> None:
    describe_event({"kind": kind})


@pytest.mark.parametrize(
    ("seconds", "words"),
    [(0.09996, "100 ms"), (0.9996, "1.0 s"), (99.96, "1 min 40 s"), (3599.7, "1 h 00 min")],
)
def test_durations_round_into_the_next_unit(seconds: float, words: str) -> None:
    assert format_duration(seconds) == words


@pytest.mark.parametrize(
    ("path", "prefix"),
    [
        ("runs/a/best-old-greek.safetensors", "old-greek: "),
        (r"C:\runs\a\best-greek.safetensors", "greek: "),
        ("runs/best-run/best.safetensors", ""),
    ],
)
def test_the_best_weights_of_a_separate_task_are_shown_with_its_name(
    path: str, prefix: str
) -> None:
    event = {"kind": "best", "path": path, "metric": "accuracy", "value": 0.5, "step": 3}
    assert describe_event(event).text == f"{prefix}accuracy 0.5 at step 3"
