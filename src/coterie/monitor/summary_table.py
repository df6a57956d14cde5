"""Formats the summary of a run."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from pathlib import Path

from coterie.machine.console.shell_commands import shell_words
from coterie.runs.log.event_text import (
    Event,
    describe_best,
    format_duration,
    format_number,
    mapping_of,
    metrics_of,
    number_of,
    numbers_of,
    task_of_best,
    text_of,
    texts_of,
)
from coterie.runs.log.plan_text import describe_plan
from coterie.runs.log.shown_metrics import BASELINES, shown_baselines, shown_metrics


def summary_rows(summary: Event, is_resumed: bool = False) -> list[tuple[str, str]]:
    """Return the non-empty rows of the summary as pairs of heading and text.

    >>> summary_rows({"seconds": 12, "metrics": {"accuracy": 0.971}, "kills_survived": 1})
    [('result', 'accuracy 0.971 (last evaluation), after 12.0 s'), ('failures', '1 agent failure')]
    """
    result, last = _score_texts(summary)
    texts = {
        n: _VALUE_TEXTS[n](v) for n in _VALUE_TEXTS if (v := number_of(summary, n)) is not None
    }
    # Separate tasks keep their clock.
    if is_resumed and "seconds" in texts and "pupils" not in summary:
        texts["seconds"] += " since the resume"
    failure_keys = (
        "kills_survived",
        "suspected",
        "rejoined",
        "samples_lost",
        "samples_repeated",
        "pause_s",
    )
    knowledge_keys = ("handed_over", "lessons_taken", "lessons_refused")
    sent_bytes = numbers_of(summary, "published_bytes")
    rows = {
        "result": [result, texts.get("seconds", "")],
        "baseline": [
            f"{BASELINES[name]} {format_number(value)}"
            for name, value in shown_baselines(metrics_of(summary)).items()
        ],
        "best": [_best_text(best) for best in summary.get("best") or ()],
        "last": [last],
        "knowledge": [texts.get(name, "") for name in knowledge_keys]
        + [f"{format_number(num / 1e6)} MB of {method}" for method, num in sent_bytes.items()],
        "guests": _guest_texts(summary),
        "privacy": [f"{k} {v:.3g}" for k, v in numbers_of(summary, "privacy").items()],
        "speed": [_gain_text(summary), texts.get("vs_equal", "")],
        "failures": [texts.get(name, "") for name in failure_keys],
        "plan": [describe_plan(text_of(summary, "strategy"), numbers_of(summary, "shares"))],
        "folder": [text_of(summary, "folder")],
    }
    lines = {heading: ", ".join(filter(None, parts)) for heading, parts in rows.items()}
    notes = [("note", text) for text in (*texts_of(summary, "notes"), _return_note(summary))]
    verdicts = [("warning", text_of(each, "warning")) for each in summary.get("baseline") or ()]
    return [(heading, line) for heading, line in (*verdicts, *lines.items(), *notes) if line]


def _return_note(summary: Event) -> str:
    """Say how far the return of a run's best policy can be trusted."""
    scores = [metrics_of(best) for best in summary.get("best") or ()]
    scores = [each for each in scores if {"return", "episodes"} <= each.keys()]
    for metrics in scores:
        if "check_episodes" not in metrics:
            return (
                f"The best return was selected on {format_number(metrics['episodes'])} episodes, "
                "so it may be too high. Measure it on new episodes with `coterie evaluate`."
            )
    if len(scores) != 1:
        return ""
    num_episodes = scores[0]["episodes"]
    error = scores[0].get("spread", math.nan) / math.sqrt(max(1, num_episodes - 1))
    return (
        f"The return is the mean of {format_number(num_episodes)} new episodes, with a standard "
        f"error of {format_number(error)}. They can miss rare failures, so play more with "
        "`coterie evaluate`."
    )


def _gain_text(summary: Event) -> str:
    if not (gain := number_of(summary, "speed_up")):
        return ""
    advice = " (`coterie explain` shows why)" if gain < 1 else ""
    return f"about {gain:.2f} times as fast as {text_of(summary, 'fastest')} alone{advice}"


def _guest_texts(summary: Event) -> list[str]:
    """Describe the range of each metric on the guests' own data, and the refused messages."""
    by_guest = mapping_of(summary, "guest_scores")
    values = dict[str, list[float]]()
    for guest in by_guest:
        for name, value in shown_metrics(numbers_of(by_guest, guest)).items():
            values.setdefault(name, []).append(value)
    texts = [f"{k} {format_number(min(v))} to {format_number(max(v))}" for k, v in values.items()]
    num_refused = number_of(summary, "refusals")
    return [*texts, f"{format_number(num_refused)} messages refused" if num_refused else ""]


def _score_texts(summary: Event) -> tuple[str, str]:
    """Describe the weights that predictions use, and the last evaluation if it differs."""
    last = _metrics_text({"accuracy": number_of(summary, "accuracy"), **metrics_of(summary)})
    step = number_of(summary, "metrics_step")
    when = "" if step is None else f" at step {step:,.0f}"
    best = summary.get("best") or []
    if len(best) != 1 or _first_task(summary) or not metrics_of(best[0]):
        return last and f"{last}{when} (last evaluation)", ""
    order = dict.fromkeys(["accuracy", *metrics_of(summary)])
    used = _metrics_text({**order, **metrics_of(best[0])})
    return f"{used} (best weights)", "" if last in (used, "") else last + when


def _metrics_text(metrics: Mapping[str, float | None]) -> str:
    shown = shown_metrics({name: value for name, value in metrics.items() if value is not None})
    return ", ".join(f"{name} {format_number(value)}" for name, value in shown.items())


def _best_text(best: Event) -> str:
    return f"{describe_best(best)} ({Path(text_of(best, 'path')).name})"


def load_lines(summary: Event) -> list[str]:
    """Return the lines that show how to load the run's weights, if it has any.

    >>> load_lines({"load_code": ["import safetensors.torch"], "best": [{}]})
    ['', 'Load the best weights in Python:', '  import safetensors.torch']
    >>> load_lines({"load_code": ["model = m.net()"], "folder": "runs/digits"})[-1]
    'Or make predictions: coterie predict runs/digits'
    >>> load_lines({"load_code": ["..."], "folder": "runs/cartpole", "acts": True})[-1]
    'Or play episodes: coterie evaluate runs/cartpole'
    """
    if not (lines := texts_of(summary, "load_code")):
        return []
    which = "best" if summary.get("best") else "last"
    root = text_of(summary, "load_in")
    folder = f" in {root}" if root and Path(root).resolve() != Path.cwd() else ""
    run = "/".join(filter(None, (text_of(summary, "folder"), _first_task(summary))))
    is_known = bool(run) and not any("= ..." in line for line in lines)
    use = "play episodes" if summary.get("acts") else "make predictions"
    name = "evaluate" if summary.get("acts") else "predict"
    command = [f"Or {use}: coterie {name} {shell_words(run)}"] * is_known
    heading = f"Load the {which} weights in Python{folder}:"
    return ["", heading, *(f"  {each}" for each in lines), *command]


def _first_task(summary: Event) -> str:
    """Return the name of the first separate task with best weights, or "" for other runs."""
    best = summary.get("best")
    return task_of_best(best[0]) if isinstance(best, list) and best else ""


_VALUE_TEXTS: Mapping[str, Callable[[float], str]] = {
    "seconds": lambda n: f"after {format_duration(n)}",
    "vs_equal": lambda n: f"{n:.2f}x the speed of equal batch sizes",
    "kills_survived": lambda n: f"{format_number(n)} agent failure{'' if n == 1 else 's'}",
    "handed_over": lambda n: f"{format_number(n)} tasks moved to another agent" if n else "",
    "lessons_taken": lambda n: f"{format_number(n)} updates accepted",
    "lessons_refused": lambda n: f"{format_number(n)} rejected",
    "suspected": lambda n: f"{format_number(n)} suspected" if n else "",
    "rejoined": lambda n: f"{format_number(n)} rejoined" if n else "",
    "samples_lost": lambda n: f"{format_number(n)} samples lost",
    "samples_repeated": lambda n: f"{format_number(n)} repeated",
    "pause_s": lambda n: f"longest pause {format_duration(n)}" if n else "",
}
