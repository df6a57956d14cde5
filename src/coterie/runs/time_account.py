"""Accounts for every second of a command on each agent, and estimates what the agents gained.

Both come from the event log, and cover the time since the run was last started or resumed.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from coterie.runs.log.event_text import MAX_LISTED, aligned, printable
from coterie.runs.log.events import Summary
from coterie.world import Device

Event = dict[str, Any]

UNREAD_KINDS = frozenset({"block", "books", "committed", "memory", "pace", "progress", "said"})
PARTS = (
    *("start", "measuring", "computing", "padding", "input", "exchange", "waiting"),
    *("evaluation", "saving", "comparison", "absent"),
)
WORK_KEYS = (
    *("num_samples", "excess_cost", "num_steps"),
    *("compute_s", "padding_s", "input_s", "transfer_s", "sync_s"),
)


class TimeAccount:
    """The times of a run whose agents each hold the whole model. It is empty for other runs."""

    def __init__(self, events: Iterable[Event]) -> None:
        self._begin({"time_s": 0.0})
        for event in events:
            if event["kind"] == "run":
                self._begin(event)
            self._add(event)

    def _begin(self, run: Event) -> None:
        prepared_s: float = run.get("prepared_s", 0.0)
        self._began_s = self._worked_s = self._now_s = run["time_s"] - prepared_s
        self._prepared_alone_s: float = prepared_s - run.get("group_s", 0.0)
        self._closing_s = self._pauses_s = self._compared_s = 0.0
        self._sums = defaultdict[str, defaultdict[str, float]](lambda: defaultdict(float))
        self._exchanges_s = defaultdict[tuple[int, int], dict[str, float]](dict)
        self._evaluations: dict[int, Event] = {}  # the first one after each epoch
        self._last_evaluation: Event = {}
        self._devices: dict[str, Device] = {}
        self._lost_s: dict[str, float] = {}
        self._batch = 0
        self._efficiency = 1.0  # the current plan's estimated progress per sample
        self._is_comparable = True  # whether the time of one agent to the same loss is known

    def _add(self, event: Event) -> None:
        self._now_s = max(self._now_s, event["time_s"])
        name = event.get("member", "")
        match event["kind"]:
            case "agent" if event["state"] == "ready":
                self._sums[name].setdefault("start", self._now_s - self._began_s)
            case "agent" if event["state"] in ("lost", "suspected") and name in self._sums:
                self._lost_s.setdefault(name, self._now_s)
            case "agent" if event["state"] in ("returned", "rejoined") and name in self._lost_s:
                self._sums[name]["absent"] += self._now_s - self._lost_s.pop(name)
            case "measured":
                self._sums[name]["measuring"] += event.get("seconds", 0.0)
            case "decision" if world := event.get("world"):
                self._batch = world["batch"]
                self._devices |= {each["name"]: Device(**each) for each in world["devices"]}
                self._efficiency = event["chosen"].get("efficiency", 1.0)
                if "Pipeline(" in event["chosen"]["strategy"] or world.get("trades_quality"):
                    self._is_comparable = False
            case "work":
                self._add_work(name, event)
                key = event["last_round"], event["num_steps"]
                self._exchanges_s[key][name] = event["exchange_s"]
                self._worked_s = self._now_s
            case "scores":
                is_agent = name in self._sums or not self._sums  # All stages evaluate together.
                for each in (name, *event.get("helpers", ())) if is_agent else [*self._sums]:
                    self._sums[each]["evaluation"] += event.get("seconds", 0.0)
                self._evaluations.setdefault(event.get("epochs", 0), event)
                self._last_evaluation = event
                self._worked_s = self._now_s
            case "checkpoint":
                self._pauses_s += self._closing_s
                self._closing_s = event.get("pause_s") or 0.0
            case "summary":  # The pause of the last checkpoint lies within this time.
                self._closing_s = self._now_s - self._worked_s
                for each in event["shares"] if "compute_s" in event else ():
                    self._add_work(each, event)
            case "compared":
                self._compared_s += event["seconds"]

    def _add_work(self, name: str, event: Event) -> None:
        for key in WORK_KEYS:
            self._sums[name][key] += event.get(key) or 0.0
        num_samples = (event.get("num_samples") or 0.0) + (event.get("excess_cost") or 0.0)
        self._sums[name]["effective_samples"] += self._efficiency * num_samples

    @property
    def total_s(self) -> float:
        """The time from the start of the command to the last event."""
        return float(self._now_s - self._began_s)

    def by_agent(self) -> dict[str, dict[str, float]]:
        """Return each agent's seconds for each of `PARTS`."""
        exchanges_s = defaultdict[str, float](float)
        for times_s in self._exchanges_s.values():  # The last agent to arrive waits for nobody.
            shortest_s = min(times_s.values())
            for name in times_s:
                exchanges_s[name] += shortest_s
        accounts = {}
        for name, sums in sorted(self._sums.items()):
            other_s = sums["padding_s"] + sums["input_s"] + sums["sync_s"]
            parts = accounts[name] = {part: sums[part] for part in PARTS} | {
                "computing": max(0.0, sums["compute_s"] - other_s),
                "padding": sums["padding_s"],
                "input": sums["input_s"] + sums["transfer_s"],
                "exchange": exchanges_s[name] + sums["sync_s"],
                "saving": self._closing_s + self._pauses_s * bool(sums["compute_s"]),
                "comparison": self._compared_s,
            }
            if name in self._lost_s:
                parts["absent"] += self._now_s - self._lost_s[name]
                parts["saving"] = parts["comparison"] = 0.0
            parts["waiting"] = max(0.0, self.total_s - math.fsum(parts.values()))
        return accounts if any(each["compute_s"] for each in self._sums.values()) else {}

    def alone(self) -> tuple[str, float] | None:
        """Return the fastest agent and its time for the whole command, if one could train alone.

        It would need fewer samples for the same loss than an approximate strategy has trained on.
        """
        steps_s = {name: self._whole_step_s(device) for name, device in self._devices.items()}
        able = [name for name, each in self._devices.items() if each.max_batch >= self._batch]
        num_samples = sum(each["effective_samples"] for each in self._sums.values())
        if len(self._sums) < 2 or not (self._is_comparable and able and num_samples):
            return None
        fastest = min(able, key=steps_s.__getitem__)
        step_s = steps_s[fastest]
        # One agent evaluates only after epochs and at the end.
        last = self._last_evaluation
        scores = [each for num, each in self._evaluations.items() if num and each is not last]
        evaluation_s = sum(
            each.get("alone_s", each["seconds"]) * step_s / steps_s.get(each["member"], step_s)
            for each in filter(None, (*scores, last))
        )
        fixed_s = self._prepared_alone_s + self._compared_s
        return fastest, fixed_s + num_samples / self._batch * step_s + evaluation_s

    def add_gain(self, summary: Summary, devices: Mapping[str, object]) -> None:
        """Add the estimated speed-up to a summary, given the device of each agent.

        Agents on one device slow each other down, so their steps can show a loss but not a gain.
        """
        if (alone := self.alone()) is None:
            return
        fastest, alone_s = alone
        used = [devices.get(name, name) for name, sums in self._sums.items() if sums["compute_s"]]
        if alone_s > self.total_s and used.count(devices.get(fastest, fastest)) > 1:
            note = (
                f"The speed-up is unknown, because {fastest} shared its cores or its GPU with "
                "other agents. Compare with a run on one agent."
            )
            summary.notes = [*summary.fields().get("notes", ()), note]
        else:
            summary.fastest = fastest
            summary.speed_up = alone_s / self.total_s

    def _whole_step_s(self, device: Device) -> float:
        """Scale the planner's time for a whole batch so that it fits all the agent's real steps."""
        sums = self._sums[device.name]
        num_samples = sums["num_samples"] + sums["excess_cost"]
        expected_s = sums["num_steps"] * device.overhead_s + num_samples * device.per_sample_s
        factor = (sums["compute_s"] - sums["sync_s"]) / expected_s if expected_s > 0 else 1.0
        return factor * device.step_s(self._batch)

    def describe(self) -> list[str]:
        """Return the account as a table, or nothing if it is empty."""
        accounts = self.by_agent()
        names = [*accounts][:MAX_LISTED]
        columns = [aligned(["", *map(printable, names)])]
        for part in PARTS:
            cells = [part, *(f"{accounts[name][part]:,.1f}" for name in names)]
            columns.append([cell.rjust(max(map(len, cells))) for cell in cells])
        lines = ["Each agent spent these seconds:"]
        lines += ["  " + "  ".join(row) for row in zip(*columns, strict=True)]
        lines += ["  Pass --json to list the other agents."] * (len(names) < len(accounts))
        return lines if accounts else []
