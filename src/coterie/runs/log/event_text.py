"""Reads the fields of events and describes events as text. Missing or damaged fields stay blank."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rich.cells import cell_len

from coterie.config.hidden_secrets import hide_secrets
from coterie.errors import format_size
from coterie.runs.log.plan_text import (
    ALL_REDUCE,
    capitalize,
    communication_time,
    describe_plan,
    is_first_plan,
    relative_speed,
    strategy_name,
    with_strategy_names,
)
from coterie.runs.log.shown_metrics import shown_metrics, shown_name, shown_value

Event = Mapping[str, Any]
EventCallback = Callable[[dict[str, Any]], None]  # Receives each event of a run.

BLANK = "–"
MAX_LISTED = 12
MAX_PROMPT_CHARS = 80  # of a sample response
CLEARLY_SLOWER_RATIO = 0.95
MIN_TIMESTAMP = 10**9  # No run takes this many steps.


def printable(value: object) -> str:
    """Convert a value to text without control characters, which could manipulate the terminal.

    >>> printable("a\\tb")
    'a b'
    """
    return "".join(letter if letter.isprintable() else " " for letter in str(value))


def padded(text: str, width: int) -> str:
    """Fill a text with spaces to a width in the terminal, where some characters take two cells."""
    return text + " " * (width - cell_len(text))


def aligned(column: Sequence[str]) -> list[str]:
    """Fill the texts of a column with spaces, so that they are equally wide in the terminal.

    >>> aligned(["class", "北京"])
    ['class', '北京 ']
    """
    width = max(map(cell_len, column), default=0)
    return [padded(text, width) for text in column]


def number_of(event: Event, name: str) -> float | None:
    """Return a field of an event if it is a finite number, and None otherwise."""
    value = event.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return value if math.isfinite(value) else None


def numbers_of(event: Event, name: str) -> dict[str, float]:
    """Return the finite numbers of a field that maps names to numbers."""
    part = mapping_of(event, name)
    found = {printable(key): number_of(part, key) for key in part}
    return {key: value for key, value in found.items() if value is not None}


def metrics_of(event: Event) -> dict[str, float]:
    """Return the metrics of an event. The log stores NaN and infinity as null, which gives NaN.

    >>> metrics_of({"metrics": {"accuracy": 0.9, "f1": None}})
    {'accuracy': 0.9, 'f1': nan}
    """
    return {
        printable(name): math.nan if value is None else value
        for name, value in mapping_of(event, "metrics").items()
        if value is None or (isinstance(value, int | float) and not isinstance(value, bool))
    }


def run_metrics(event: Event) -> dict[str, float]:
    """Return the metrics of the whole run, and none if the event is about one separate task.

    >>> run_metrics({"kind": "learned", "pupil": "greek", "metrics": {"accuracy": 0.9}})
    {}
    """
    return {} if "pupil" in event else metrics_of(event)


def json_numbers(values: Mapping[str, float]) -> dict[str, float | None]:
    """Replace NaN and infinity, which JSON cannot represent, with None."""
    return {name: value if math.isfinite(value) else None for name, value in values.items()}


def text_of(event: Event, name: str) -> str:
    """Return a field as one printable line.

    >>> text_of({"text": "out of\\n\\x1b[31mmemory"}, "text")
    'out of  [31mmemory'
    """
    value = event.get(name)
    return "" if value is None else printable(value)


def mapping_of(event: Event, name: str) -> Event:
    """Return a field if it is a mapping, and an empty mapping otherwise."""
    value = event.get(name)
    return value if isinstance(value, Mapping) else {}


def texts_of(event: Event, name: str) -> list[str]:
    """Return the items of a list field, each as one printable line."""
    value = event.get(name)
    return [printable(each) for each in value] if isinstance(value, list | tuple) else []


def join_some(items: Sequence[str], separator: str) -> str:
    """Join the items, or only the first three if there are more than `MAX_LISTED`.

    >>> join_some(["a", "b"], " "), join_some([f"pi-{number}" for number in range(40)], ", ")
    ('a b', 'pi-0, pi-1, pi-2 and 37 others')
    """
    if len(items) <= MAX_LISTED:
        return separator.join(items)
    return f"{separator.join(items[:3])} and {len(items) - 3:,} others"


def format_duration(seconds: float | None) -> str:
    """Format a duration in a readable unit.

    >>> [format_duration(seconds) for seconds in (0.0214, 0.118, 12.34, 187, 7500)]
    ['21.4 ms', '118 ms', '12.3 s', '3 min 07 s', '2 h 05 min']
    """
    if seconds is None:
        return BLANK
    if 0 < seconds < 0.00095:
        return f"{seconds * 1e3:.2g} ms"
    if seconds < 0.9995:
        return f"{seconds * 1e3:.{0 if seconds >= 0.09995 else 1}f} ms"
    if seconds < 99.95:
        return f"{seconds:.1f} s"
    if seconds >= 4 * 86_400:
        return f"{seconds / 86_400:,.0f} days"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes:02} min" if hours else f"{minutes} min {rest:02} s"


def format_number(value: float | None) -> str:
    """Format a number with four significant digits, or without decimals from 100 on.

    >>> format_number(4210.3), format_number(0.97131), format_number(None)
    ('4,210', '0.9713', '–')
    """
    if value is None:
        return BLANK
    if math.isnan(value):
        return "NaN"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.4g}"


@dataclass(frozen=True)
class EventLine:
    """An event as one line of the screen."""

    time_s: float
    label: str
    text: str


def describe_event(event: Event) -> EventLine | None:
    """Describe an event in one line, or return None if its kind is unknown or not shown.

    >>> describe_event({"kind": "fault", "time_s": 9.0, "member": "pi", "action": "kill"})
    EventLine(time_s=9.0, label='fault', text='kill pi')
    """
    kind = text_of(event, "kind")
    text = _FORMATTERS[kind](event) if kind in _FORMATTERS else ""
    if kind in _PROBLEM_KINDS:
        text = hide_secrets(text)
    elif kind in ("trial", "kept"):
        text = with_strategy_names(text)
    label = text_of(event, "state") if kind == "agent" else _LABELS.get(kind, kind)
    if kind == "decision" and not is_first_plan(text_of(event, "cause")):
        label = "new plan"
    if not text and kind != "said":
        return None
    return EventLine(number_of(event, "time_s") or 0.0, label or kind, text)


def _format_run(event: Event) -> str:
    agents = event.get("agents")
    batch = number_of(event, "batch")
    num = len(agents) if isinstance(agents, list | tuple) else agents
    until = " or ".join(_format_limit(*limit) for limit in numbers_of(event, "until").items())
    resumed = text_of(event, "resumed_from")
    parent = mapping_of(event, "parent")
    if parent and resumed == "step 0":  # Several agents get their first weights as a checkpoint.
        resumed = ""
    origin = re.split(r"[/\\]", text_of(parent, "folder"))[-1]
    cores = number_of(event, "cores")
    memory = format_size(number_of(event, "memory_bytes") or 0, "GB")
    parts = (
        text_of(event, "name"),
        f"{num} agent{'' if num == 1 else 's'}" if num else "",
        f"batch size {format_number(batch)}" if batch else "",
        f"until {until}" if until else "",
        f"started from step {text_of(parent, 'step')} of {origin}" if parent else "",
        f"resumed from {resumed}" if resumed else "",
        f"on {format_number(cores)} cores and {memory}" if cores else "",
        text_of(event, "logs"),
    )
    return ", ".join(part for part in parts if part)


def _format_agent(event: Event) -> str:
    reason = text_of(event, "reason")
    cores = number_of(event, "cores")
    cores_text = f" ({format_number(cores)} {'core' if cores == 1 else 'cores'})" if cores else ""
    return text_of(event, "member") + cores_text + (f": {reason}" if reason else "")


def _format_link(event: Event) -> str:
    latency_s = number_of(event, "latency_s")
    rate = (number_of(event, "bytes_per_s") or 0) / 1e6
    pair = f"{text_of(event, 'a')} to {text_of(event, 'b')}"
    note = " (assumed)" if event.get("assumed") else ""
    return f"{pair}: {format_duration(latency_s)}, {format_number(rate)} MB/s{note}"


def describe_decision(event: Event) -> str:
    """Describe the plan of a `decision` event in one sentence.

    >>> describe_decision({"chosen": {"shares": {"desk": 128}}, "cause": "pi was lost"})
    'desk trains alone with batch size 128, because pi was lost.'
    """
    chosen = mapping_of(event, "chosen")
    cause = text_of(event, "cause")
    plan = describe_plan(text_of(chosen, "strategy"), numbers_of(chosen, "shares"))
    because = "" if is_first_plan(cause) else f", because {with_strategy_names(cause)}"
    return f"{plan or text_of(event, 'text') or 'no agent trains'}{because.rstrip('.')}."


def describe_alternative(event: Event) -> str:
    """Say how much slower the most obvious alternative to a `decision` event's plan would be.

    That is all-reduce if it is clearly slower, and otherwise the best plan with one agent. A plan
    with one agent is compared with several. The result is "" if none of these is clearly slower.
    """
    chosen = mapping_of(event, "chosen")
    rejected = event.get("rejected")
    chosen_per_s = number_of(chosen, "goodput_per_s")
    if not chosen_per_s or not isinstance(rejected, list | tuple):
        return ""
    options = [each for each in rejected if isinstance(each, Mapping) and not each.get("refused")]
    shared = [each for each in options if len(numbers_of(each, "shares")) > 1]
    alone = [each for each in options if len(numbers_of(each, "shares")) == 1]
    all_reduce = [each for each in shared if each.get("strategy") == ALL_REDUCE]
    num_agents = len(numbers_of(chosen, "shares"))
    # Decisions list their alternatives from best to worst.
    for option in (*all_reduce[:1], *(shared if num_agents == 1 else alone)[:1]):
        ratio = (number_of(option, "goodput_per_s") or 0.0) / chosen_per_s
        if ratio <= CLEARLY_SLOWER_RATIO:
            return _format_alternative(option, relative_speed(ratio), num_agents)
    return ""


def _format_alternative(option: Event, speed: str, num_chosen_agents: int) -> str:
    if len(agents := list(numbers_of(option, "shares"))) == 1:
        return f"Training on {agents[0]} alone would be {speed}."
    subject = capitalize(strategy_name(text_of(option, "strategy")))
    if len(agents) != num_chosen_agents:
        subject += f" on {len(agents)} agents"
    exchange_s = number_of(option, "exchange_s")
    round_s = number_of(option, "round_s")
    if not (exchange_s and round_s):
        return f"{subject} would be {speed}."
    return f"{subject} would be {speed}: it spends {communication_time(exchange_s, round_s)}."


def _format_changed(event: Event) -> str:
    pairs = {k: v for k, v in mapping_of(event, "settings").items() if isinstance(v, list | tuple)}
    texts = []
    for key, pair in pairs.items():
        values = (f"{each:g}" if isinstance(each, float) else repr(each) for each in pair)
        texts.append(f"{key} from {' to '.join(values).replace('None', 'nothing')}")
    return printable(join_some(texts, ", "))


def describe_best(best: Event) -> str:
    """Describe the best weights by their score and step, since they may end a partial epoch.

    >>> describe_best({"metric": "accuracy", "value": 0.97, "step": 1200, "epochs": 2})
    'accuracy 0.97 at step 1,200'
    """
    metric = text_of(best, "metric")
    value = number_of(best, "value")
    score = f"{shown_name(metric)} {format_number(value and shown_value(metric, value))}"
    if extreme := text_of(best, "extreme"):
        score += f" (its course shows that the {extreme} is best)"
    step = number_of(best, "step")
    return score if step is None else f"{score} at step {format_number(step)}"


def task_of_best(best: Event) -> str:
    """Return the separate task that these best weights belong to, or "" in other runs."""
    found = re.search(r"best-([^/\\]+)\.safetensors$", text_of(best, "path"))
    return found[1] if found else ""


def describe_version(version: str) -> str:
    """Describe the version of weights, which is their step or else their modification time.

    >>> describe_version("40"), describe_version("1798320459")
    ('step 40', 'saved 2026-12-26 21:27 UTC')
    """
    if version.isdecimal() and MIN_TIMESTAMP <= int(version) < 10 * MIN_TIMESTAMP:
        return time.strftime("saved %Y-%m-%d %H:%M UTC", time.gmtime(int(version)))
    return f"step {version}"


def describe_stop(stopped: Event) -> str:
    """Say why a run ended.

    >>> describe_stop({"reason": "minutes 1.218 reached 1.2"})
    'reached 1.2 minutes'
    >>> describe_stop({"reason": "accuracy 0.95 reached 0.9"})
    'reached accuracy 0.9'
    """
    return describe_reason(text_of(stopped, "reason"))


def describe_reason(reason: str) -> str:
    """Rephrase the stored form of a limit that was reached. Other reasons stay as they are."""
    limit = re.fullmatch(r"(\S+) \S+ reached (-?\d+(?:\.\d+)?(?:e[-+]\d+)?)", reason)
    return f"reached {_format_limit(limit[1], float(limit[2]))}" if limit else reason


def _format_limit(name: str, limit: float) -> str:
    from coterie.runs.limits import BUDGET_KEYS  # This loads pydantic, which would slow `--help`.

    if name not in BUDGET_KEYS:
        return f"{shown_name(name)} {shown_value(name, limit):g}"
    return f"{limit:,.10g} {name.removesuffix('s') if limit == 1 else name}"


def _format_membership(event: Event) -> str:
    members = join_some(texts_of(event, "members"), " ")
    transport = ", through a parameter server" if event.get("by_star") else ""
    return f"version {text_of(event, 'number')}: {members}{transport}"


def _format_outcome(event: Event) -> str:
    predicted_s, achieved_s = (
        number_of(event, f"{prefix}_round_s") for prefix in ("predicted", "achieved")
    )
    if predicted_s is None:
        per_s = number_of(event, "achieved_per_s")  # Secure aggregation hides the sample counts.
        return "" if per_s is None else f"{format_number(per_s)} samples/s"
    text = f"{format_duration(predicted_s)} per round predicted"
    text += f", {format_duration(achieved_s)} measured"
    if predicted_s and achieved_s:
        text += f" ({achieved_s / predicted_s - 1:+.0%})"
    return text


def _format_first_scores(event: Event) -> str:
    """Describe an evaluation before the first step. `progress` events show the later ones."""
    metrics = shown_metrics(metrics_of(event)) if number_of(event, "steps") == 0 else {}
    return ", ".join(f"{name} {format_number(value)}" for name, value in metrics.items())


def _format_sample(event: Event) -> str:
    prompt, response = (" ".join(text_of(event, key).split()) for key in ("prompt", "response"))
    reward = number_of(event, "reward")
    start = "" if len(prompt) <= MAX_PROMPT_CHARS else "... "
    end = "" if reward is None else f" (reward {format_number(reward)})"
    return f"{start}{prompt[-MAX_PROMPT_CHARS:]} → {response}{end}"


def _format_checkpoint(event: Event) -> str:
    size = format_size(number_of(event, "num_bytes") or 0, "MB")
    step = number_of(event, "step")
    seconds = format_duration(number_of(event, "seconds"))
    return f"step {format_number(step)}, {size} in {seconds}"


# These events may quote an exception, which may contain a URL with a secret.
_PROBLEM_KINDS = frozenset({"agent", "board_failed", "error", "offence", "stopped", "warning"})
# Labels for the event kinds whose stored names would mean little to users.
_LABELS: Mapping[str, str] = {
    "board_failed": "store",
    "compression": "links",
    "decision": "plan",
    "doubt": "links",
    "grant": "cores",
    "homes": "placement",
    "kept": "efficiency",
    "approximate": "note",
    "main_process": "moved",
    "main_process_stays": "note",
    "noise": "batch size",
    "offence": "rejected",
    "peak_memory": "memory",
    "placed": "cluster",
    "reach": "network",
    "rehomed": "moved",
    "said": "output",
    "scores": "before",
    "term": "group",
    "window": "baseline",
}
_TEXT_KINDS = (
    *("warning", "error", "trial", "placed", "noise", "kept", "quarantine", "quorum"),
    *("doubt", "takeover", "reach", "waiting", "grant", "peak_memory", "compression"),
    "note",
    *("approximate", "backup", "main_process", "main_process_stays", "mode", "ranks", "roles"),
)
_FORMATTERS: Mapping[str, Callable[[Event], str]] = {
    **dict.fromkeys(_TEXT_KINDS, lambda e: text_of(e, "text")),
    "run": _format_run,
    "said": lambda e: printable(str(e.get("text") or "").expandtabs()),
    "agent": _format_agent,
    "measured": lambda e: (
        f"{text_of(e, 'member')} {format_number(number_of(e, 'solo_per_s'))} samples/s"
        + (" (assumed)" if e.get("assumed") else "")
    ),
    "link": _format_link,
    "decision": describe_decision,
    "outcome": _format_outcome,
    "term": _format_membership,
    "window": lambda e: f"{text_of(e, 'arm')} {format_number(number_of(e, 'per_s'))} samples/s",
    "fault": lambda e: f"{text_of(e, 'action')} {text_of(e, 'member')}".strip(),
    "pause": lambda e: f"{text_of(e, 'member')} {format_duration(number_of(e, 'seconds'))}".strip(),
    "checkpoint": _format_checkpoint,
    "changed": _format_changed,
    "best": lambda event: ": ".join(filter(None, (task_of_best(event), describe_best(event)))),
    "sample": _format_sample,
    "scores": _format_first_scores,
    "offence": lambda e: f"{text_of(e, 'member')}: {text_of(e, 'reason')}",
    "trust": lambda e: f"{text_of(e, 'member')}: {text_of(e, 'reason')}",
    # Only the keys of `me.agree` have no spaces. Coterie itself agrees on values too often to show.
    "agreed": lambda e: "" if " " in text_of(e, "key") else text_of(e, "value"),
    "handover": lambda e: f"{text_of(e, 'text')} ({text_of(e, 'reason')})",
    "homes": lambda e: f"{text_of(e, 'text')} ({text_of(e, 'cause')})",
    "rehomed": lambda e: (
        f"{text_of(e, 'pupil')} to {text_of(e, 'to')}, from step "
        f"{format_number(number_of(e, 'from_steps'))}"
    ),
    "groups": lambda e: join_some([" ".join(map(str, g)) for g in e.get("groups") or ()], "; "),
    "board_failed": lambda e: (
        f"{text_of(e, 'pupil')} continues without updates: {text_of(e, 'reason')}"
    ),
    "stopped": lambda e: (
        f"{describe_stop(e).removesuffix('.')}, resumable"
        if e.get("resumable")
        else describe_stop(e)
    ),
}
