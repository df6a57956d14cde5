"""The live screen and the plain lines of a run."""

from __future__ import annotations

import io
import math
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from coterie.monitor.screen import (
    MAX_ROWS,
    LiveScreen,
    PlainScreen,
    choose_screen,
    plain_lines,
    position,
    render_screen,
    speed,
    summary_rows,
)
from coterie.monitor.screen_state import MAX_EVENT_ROWS, ScreenState
from coterie.monitor.summary_table import load_lines
from coterie.runs.log.event_log import read

Event = dict[str, Any]

STRATEGY = "chain(Every(20), Reduce(), Outer(1.0))"
PLAN = "desk and pi train with local SGD (20 local steps) and batch sizes 80 and 20"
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
    decision({"desk": 80, "pi": 20}, cause="first plan", reasons=["pi is on a slow link"]),
    {"kind": "outcome", "decision": 1, "predicted_round_s": 0.5, "achieved_round_s": 0.6},
    {"kind": "fault", "member": "pi", "action": "kill"},
    agent("pi", "lost"),
    {"kind": "progress", "epochs": 2.0, "loss": 0.25, "per_s": 900.0, "ideal_per_s": 1000.0},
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


@pytest.mark.parametrize(
    ("run", "progress", "text"),
    [
        ({"until": {"epochs": 1, "minutes": 1.2}}, {"epochs": 0}, "epoch 1/1, 0:00 of 1:12"),
        ({"until": {"epochs": 4}}, {"epochs": 4.0, "steps": 1200}, "epoch 4/4, step 1,200"),
        ({"until": {"steps": 50}}, {"epochs": 2.5, "steps": 25}, "epoch 3, step 25/50"),
        ({"until": {"minutes": 90}}, {"elapsed_s": 61}, "1:01 of 1:30:00"),
        ({"until": {"rounds": 9}, "guests": 3}, {"round": 2, "steps": 2}, "round 2/9"),
    ],
)
def test_progress_is_shown_against_each_limit(run: Event, progress: Event, text: str) -> None:
    assert ", ".join(position(state_of(RUN | run, {"kind": "progress", **progress}))) == text


def test_a_metric_that_becomes_nan_replaces_its_last_value() -> None:
    scores = [{"kind": "scores", "metrics": {"f1": value}} for value in (0.7, None)]
    assert "f1 NaN" in text_of(state_of(*scores))
    assert summary_rows({"metrics": {"f1": None}}) == [("result", "f1 NaN (last evaluation)")]


@pytest.mark.parametrize("log", sorted(Path(__file__).parents[1].glob("compat/**/events.jsonl")))
def test_logs_of_earlier_releases_are_shown(log: Path) -> None:
    events = read(log)
    labels = {line.split()[2] for line in printed(*events) if " s  " in line}
    assert labels >= {"run", "result", "stopped"}
    assert "result" in text_of(state_of(*events))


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


@pytest.mark.parametrize(
    ("shares", "subject"), [({"a": 1, "b": 1}, "All-reduce"), ({"a": 2}, "All-reduce on 2 agents")]
)
def test_a_plan_is_compared_with_all_reduce(shares: dict[str, int], subject: str) -> None:
    chosen = {"strategy": STRATEGY, "shares": shares, "goodput_per_s": 800}
    other = {"strategy": "chain(Reduce())", "shares": {"a": 1, "b": 1}, "goodput_per_s": 100}
    other |= {"exchange_s": 0.0054, "round_s": 0.0059}
    assert printed({"kind": "decision", "chosen": chosen, "rejected": [other]})[-1].endswith(
        f"  {subject} would be 8x slower: it spends 5.4 of every 5.9 ms communicating."
    )


@pytest.mark.parametrize(
    "reason", ["pi is left out: it lacks the memory.", "Adding pi would not make it faster."]
)
def test_the_screen_says_why_an_agent_is_not_used(reason: str) -> None:
    event = decision({"desk": 80, "laptop": 20}, reasons=["They are fast.", reason])
    words = text_of(state_of(RUN, agent("pi", "ready"), event)).split()
    assert f"not used {reason}" in " ".join(words)  # The padding depends on the version of rich.
    assert printed(event)[-1].endswith(f"not used    {reason}")


def test_a_speed_that_secure_aggregation_hides_is_left_out() -> None:
    for event in ({"kind": "outcome", "achieved_per_s": None}, {"kind": "progress", "per_s": None}):
        assert "samples/s" not in "".join(plain_lines(state_of(event), event))


def test_the_summary_omits_missing_figures() -> None:
    assert summary_rows({}) == []
    rows = dict(summary_rows({"samples_lost": 0, "samples_repeated": 0, "vs_equal": 1.5}))
    assert rows == {
        "speed": "1.50x the speed of equal batch sizes",
        "failures": "0 samples lost, 0 repeated",
    }


@pytest.mark.parametrize("width", [80, 120])
def test_the_screen_shows_progress_first_and_stays_within_its_width(width: int) -> None:
    text = text_of(state_of(*EVENTS[:-2]), width)
    assert max(map(len, text.splitlines())) <= width
    parts = (
        "epoch 2/4",
        "loss 0.25",
        "accuracy 0.81 (target 0.9)",
        "90% of ideal",
        PLAN,
        "kill pi",
    )
    places = [" ".join(text.split()).index(part) for part in parts]
    assert places == sorted(places)


def test_warnings_and_errors_stay_below_the_summary() -> None:
    problems = [{"kind": kind, "text": f"the {kind}"} for kind in ("warning", "error")]
    text = text_of(state_of(*EVENTS[:-2], *problems, *EVENTS[-2:]))
    assert text.index("accuracy 0.91") < text.index("the warning") < text.index("the error")
    assert "kill pi" not in text


def test_only_the_last_events_and_the_first_devices_are_shown() -> None:
    many = [agent(f"d{k:02}", "ready") for k in range(MAX_ROWS + 3)]
    faults = [{"kind": "fault", "action": f"cut-{k}"} for k in range(MAX_EVENT_ROWS + 1)]
    text = text_of(state_of(*many, *faults))
    assert "and 3 more" in text
    assert f"d{MAX_ROWS:02}" not in text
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
        == "    0.0 s  run         digits, 2 agents, batch size 100, until accuracy 0.9 or 4 epochs"
    )
    assert "    7.0 s  lost        pi" in lines
    assert f"    4.0 s  plan        {PLAN}." in lines
    assert "    8.0 s  progress    epoch 2/4, loss 0.25, 900 samples/s" in lines
    assert not any("measured" in line for line in lines)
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


def test_the_summary_of_the_demo_fits_on_one_screen() -> None:
    folder = "runs/demo-20260101-120000"
    best = {
        "metric": "accuracy",
        "value": 0.9917,
        "step": 122,
        "path": f"{folder}/best.safetensors",
    }
    weights = f'safetensors.torch.load_file("/home/ann/project/{best["path"]}")'
    summary = {
        **{"kind": "summary", "seconds": 126, "folder": folder, "best": [best]},
        **{"metrics": {"accuracy": 0.9917, "test_loss": 0.02355}, "strategy": STRATEGY},
        **{"shares": {"agent-0": 135, "agent-1": 77, "agent-2": 44}, "pause_s": 0.0277},
        **{"speed_up": 1.5, "fastest": "a", "vs_equal": 1.38, "kills_survived": 1, "rejoined": 1},
        **{"samples_lost": 0, "samples_repeated": 0, "reasons": ["A long reason. " * 9] * 5},
        "load_code": ["import it", "model = it.model()", f"model.load_state_dict({weights})"],
    }
    run = {**RUN, "name": folder[5:], "agents": 3, "until": {"minutes": 0.9}, "cores": 2}
    text = text_of(state_of(run, *EVENTS[1:-1], summary))
    lines = [*text.splitlines(), *load_lines(summary)]
    assert sum(max(1, math.ceil(len(line) / 80)) for line in lines) < 24  # One is for the prompt.
    for figure in (
        "1.50 times as fast as a alone",
        "1.38x",
        "1 rejoined",
        "0 samples lost",
        "135, 77 and 44",
    ):
        assert figure in " ".join(text.split())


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


def test_times_keep_increasing_after_the_clock_jumps_back() -> None:
    screen, state = PlainScreen(output := io.StringIO()), ScreenState()
    for kind, time_s in (
        *(("run", 5000.0), ("progress", 5010.0), ("warning", 5012.0)),
        *(("warning", 1400.0), ("progress", 1405.0)),
    ):
        screen.show(event := {"kind": kind, "time_s": time_s, "name": "digits", "text": "hot"})
        state = state.after(event)
    times = [line.split()[0] for line in output.getvalue().splitlines()]
    assert times == ["0.0", "10.0", "12.0", "12.0", "17.0"]
    assert [state.elapsed_text(line.time_s) for line in state.recent_lines] == ["12.0 s"] * 2


def test_the_summary_shows_a_warning_that_has_scrolled_away() -> None:
    warnings = [{"kind": "warning", "text": f"problem {n}."} for n in range(MAX_EVENT_ROWS + 1)]
    for ending, count in (([], 0), ([{"kind": "summary"}], 1)):
        console = Console(file=(file := io.StringIO()), width=100)
        console.print(render_screen(state_of(RUN, *warnings, *ending), 100))
        assert file.getvalue().count("problem 0.") == count
