"""The live screen and the plain lines of a run."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from coterie.monitor.screen import (
    MAX_DEVICE_ROWS,
    LiveScreen,
    PlainScreen,
    choose_screen,
    decision_reasons,
    goals,
    render_screen,
    speed,
    summary_rows,
)
from coterie.monitor.screen_state import MAX_EVENT_ROWS, ScreenState

Event = dict[str, Any]

STRATEGY = "chain(Every(20), Reduce(), Outer(1.0))"
RUN = {"kind": "run", "name": "digits", "batch": 100, "num_train": 1000}
UNTIL = {"accuracy": 0.9, "epochs": 4}


def agent(member: str, state: str) -> Event:
    return {"kind": "agent", "member": member, "state": state}


def decision(shares: dict[str, int], **fields: Any) -> Event:
    device = {"overhead_s": 0.01, "per_sample_s": 0.001, "max_batch": 50}
    world = {"batch": 100, "devices": [{"name": name, **device} for name in shares]}
    chosen = {"strategy": STRATEGY, "shares": shares, "round_s": 0.5, "throughput_per_s": 4000}
    return {"kind": "decision", "chosen": chosen, "world": world, **fields}


EVENTS: list[Event] = [
    {**RUN, "agents": ["desk", "pi"], "until": UNTIL},
    agent("desk", "ready"),
    agent("pi", "ready"),
    {"kind": "measured", "member": "desk", "solo_per_s": 4210.0},
    decision({"desk": 80, "pi": 20}, cause="the run begins", reasons=["pi is on a slow link"]),
    {"kind": "outcome", "decision": 1, "predicted_round_s": 0.5, "achieved_round_s": 0.6},
    {"kind": "fault", "member": "pi", "action": "kill"},
    agent("pi", "lost"),
    {"kind": "progress", "samples": 2000, "loss": 0.25, "per_s": 900.0, "ideal_per_s": 1000.0},
    {"kind": "scores", "metrics": {"accuracy": 0.81, "recall": 0.7}},
    {"kind": "checkpoint", "step": 40, "num_bytes": 1_000_000, "seconds": 0.1},
    {"kind": "stopped", "reason": "accuracy reached 0.9", "ok": True},
    {"kind": "summary", "accuracy": 0.91, "samples_lost": 0, "folder": "runs/digits"},
]


def stamped(events: list[Event]) -> list[Event]:
    return [{"seq": k, "time_s": 1000.0 + k, **event} for k, event in enumerate(events)]


def state_of(*events: Event) -> ScreenState:
    state = ScreenState()
    for event in stamped(list(events)):
        state = state.after(event)
    return state


def text_of(state: ScreenState, width: int = 80) -> str:
    console = Console(record=True, width=width, file=io.StringIO())
    console.print(render_screen(state, width))
    return console.export_text()


def printed(*events: Event) -> list[str]:
    file = io.StringIO()
    screen = PlainScreen(file)
    for event in events:
        screen.show(event)
    screen.close()
    return file.getvalue().splitlines()


def test_the_screen_state_is_immutable() -> None:
    before = state_of(*EVENTS[:4])
    seen = text_of(before)
    after = before.after(stamped(EVENTS)[4])
    assert text_of(before) == seen
    assert after == state_of(*EVENTS[:5]) != before


def test_a_new_run_resets_the_state() -> None:
    assert state_of(*EVENTS).after({**RUN, "time_s": 9.0}) == ScreenState().after(
        {**RUN, "time_s": 9.0}
    )


@pytest.mark.parametrize(
    ("events", "word"),
    [
        ([agent("pi", "joined")], "joined"),
        ([agent("pi", "ready"), decision({"pi": 20})], "training"),
        ([agent("pi", "ready"), decision({"desk": 100})], "not used"),
        ([agent("pi", "started"), decision({"desk": 100})], "started"),
        ([agent("pi", "ready"), decision({"pi": 20}), agent("pi", "lost")], "lost"),
        ([agent("pi", "lost"), decision({"desk": 100})], "lost"),
        ([agent("pi", "lost"), decision({"desk": 100}), agent("pi", "rejoined")], "rejoined"),
        ([decision({"pi": 20}), agent("pi", "rejoined")], "training"),
    ],
)
def test_the_activity_of_a_device(events: list[Event], word: str) -> None:
    assert state_of(*events).members["pi"].activity == word


def test_a_decision_updates_the_estimated_speeds() -> None:
    pi = state_of(agent("pi", "ready"), decision({"pi": 20})).members["pi"]
    assert pi.solo_per_s == pytest.approx(50 / 0.06)  # no more than fits at once
    assert pi.step_s(20) == pytest.approx(0.03)


def test_devices_keep_their_rows() -> None:
    members = state_of(agent("b", "ready"), agent("a", "ready"), decision({"a": 1, "b": 1})).members
    assert list(members) == ["b", "a"]


def test_progress_towards_each_limit() -> None:
    run = {**RUN, "until": {"epochs": 4, "steps": 10, "minutes": 2, "accuracy": 0.9, "recall": 1}}
    progress = {"kind": "progress", "samples": 1000, "steps": 20, "elapsed_s": 60}
    reached = goals(state_of(run, progress, {"kind": "scores", "metrics": {"accuracy": 0.45}}))
    assert [part for _, part in reached] == [0.25, 1.0, 0.5, 0.5, 0.0]
    assert reached[0][0] == "epochs 1 of 4"
    assert reached[-1][0] == "recall – of 1"


def test_epochs_are_counted_without_a_number_of_samples() -> None:
    state = state_of({**RUN, "until": UNTIL}, {"kind": "progress", "data_epoch": 3})
    assert goals(state)[1] == ("epochs 3 of 4", 0.75)


@pytest.mark.parametrize(("fields", "epochs"), [({"epochs": 2.5}, "2.5"), ({}, "2")])
def test_the_epochs_of_a_resumed_run_include_the_earlier_ones(fields: Event, epochs: str) -> None:
    run = {**RUN, "until": {"epochs": 4}, "num_train": 100, "resumed_from": "step 20"}
    progress = {"kind": "progress", "samples": 50, "data_epoch": 2, **fields}
    assert goals(state_of(run, progress))[0][0] == f"epochs {epochs} of 4"


def test_the_score_of_one_task_does_not_replace_the_mean_of_all() -> None:
    mean = {"kind": "progress", "metrics": {"accuracy": 0.7}}
    one = {"kind": "learned", "pupil": "greek", "metrics": {"accuracy": 0.9}}
    assert state_of(mean, one).metrics == {"accuracy": 0.7}


def test_the_time_left_is_an_upper_bound_where_a_metric_may_end_the_run() -> None:
    run, progress = {**RUN, "until": {"steps": 9, "f1": 0.9}}, {"kind": "progress", "eta_s": 3}
    assert speed(state_of(run, progress)) == ["at most 3.0 s left"]


def test_a_url_in_an_error_is_shown_without_its_token() -> None:
    error = {"kind": "error", "text": "404 for 'https://store.example/a?sig=s3cret'."}
    (line,) = state_of(error).recent_lines
    assert line.text == "404 for 'https://store.example/a?sig=***'."


def test_speed_says_only_what_is_known() -> None:
    assert speed(state_of({"kind": "progress", "per_s": 5.0, "equal_per_s": 9})) == ["5 samples/s"]


def test_a_reason_that_repeats_the_prediction_is_left_out() -> None:
    reasons = [f"{STRATEGY} takes 500 ms a round", "pi is on a slow link"]
    words = decision_reasons(decision({"pi": 1}, reasons=reasons))
    assert words[0].startswith("4,000 samples/s predicted, 500 ms per round")
    assert words[1:] == ["pi is on a slow link"]


def test_the_summary_omits_missing_figures() -> None:
    assert summary_rows({}) == []
    rows = dict(summary_rows({"samples_lost": 0, "samples_repeated": 0, "vs_equal": 1.5}))
    assert rows == {"speed": "1.50× equal shares", "failures": "0 samples lost, 0 repeated"}


@pytest.mark.parametrize("width", [80, 120])
def test_the_screen_shows_a_whole_run_within_its_width(width: int) -> None:
    text = text_of(state_of(*EVENTS), width)
    assert max(map(len, text.splitlines())) <= width
    for words in ("4,000 samples/s predicted", "pi is on a slow link", STRATEGY, "kill pi", "lost"):
        assert words in text
    for words in ("loss 0.25", "accuracy 0.91", "recall 0.7", "90 % of ideal", "runs/digits"):
        assert words in text


def test_only_the_last_events_and_the_first_devices_are_shown() -> None:
    many = [agent(f"d{k:02}", "ready") for k in range(MAX_DEVICE_ROWS + 3)]
    faults = [{"kind": "fault", "action": f"cut-{k}"} for k in range(MAX_EVENT_ROWS + 1)]
    text = text_of(state_of(*many, *faults))
    assert "and 3 more" in text
    assert f"d{MAX_DEVICE_ROWS:02}" not in text
    assert "cut-0" not in text
    assert f"cut-{MAX_EVENT_ROWS}" in text


def test_names_cannot_send_control_characters_to_the_terminal() -> None:
    name = "[bold]p\x1b[2Ji"
    text = text_of(state_of(agent(name, "lost"), decision({name: 1})))
    assert "[bold]p [2Ji" in text
    assert "\x1b[2J" not in "\n".join(printed(*stamped([agent(name, "lost")])))


@pytest.mark.parametrize("kind", sorted({event["kind"] for event in EVENTS} | {"of tomorrow"}))
def test_missing_fields_leave_blanks(kind: str) -> None:
    assert text_of(state_of({"kind": kind}))
    printed({"kind": kind})


def test_plain_lines_have_a_time_and_a_label() -> None:
    lines = printed(*stamped(EVENTS))
    assert (
        lines[0]
        == "    0.0 s  run         digits, 2 agents, batch 100, until accuracy 0.9 or epochs 4"
    )
    assert "    7.0 s  lost        pi" in lines
    assert f"    4.0 s  strategy    {STRATEGY}" in lines
    assert not any("\x1b" in line for line in lines)


def test_plain_progress_comes_at_most_every_two_seconds_of_the_events() -> None:
    times_s = [0.0, 1.9, 2.0, 3.0, 3.9, 5.0]
    lines = printed(*({"kind": "progress", "time_s": t, "steps": 1} for t in times_s))
    assert [line.split()[0] for line in lines] == ["0.0", "2.0", "5.0"]


def test_the_last_state_stays_on_the_terminal() -> None:
    file = io.StringIO()
    screen = LiveScreen(Console(file=file, force_terminal=True, width=80, color_system=None))
    for event in stamped(EVENTS):
        screen.show(event)
    screen.close()
    screen.close()  # closing twice is closing once
    assert "runs/digits" in file.getvalue().rpartition("digits, 2 agents")[2]


def test_a_pipe_gets_lines_and_a_terminal_a_live_screen() -> None:
    assert isinstance(choose_screen(Console(file=io.StringIO())), PlainScreen)
    terminal = Console(file=io.StringIO(), force_terminal=True, force_interactive=True)
    screen = choose_screen(terminal)
    screen.close()
    assert isinstance(screen, LiveScreen)


def test_a_run_that_stopped_has_no_time_left() -> None:
    running = state_of({"kind": "progress", "per_s": 5.0, "eta_s": 12.0})
    assert speed(running)[-1] == "12.0 s left"
    assert "12.0 s left" not in speed(running.after({"kind": "stopped", "reason": "killed"}))
