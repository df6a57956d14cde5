"""Reads what the table shows of one run, without loading its weights."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path

from coterie.errors import CoterieError
from coterie.monitor.run_table.held_out import held_out_key
from coterie.monitor.settings import Settings, flatten_job, read_settings
from coterie.runs.checkpoints.best_weights import TRAINING_DATA, BestScore, all_scores, read_scoring
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.overview import RunOverview, overview_of
from coterie.runs.folder.parent import Parent, read_parent
from coterie.runs.log.history import RunHistory

OWN_AGENT = re.compile(r"(agent|spare)-\d+")  # as a run names the agents that it starts
# Runs with the same values of these settings train a model for the same purpose.
PURPOSE_KEYS = ("task.kind", "task.label", "task.train.call", "script.path")


@dataclass(frozen=True)
class RunFacts:
    """What is known about a run before it is compared with others."""

    overview: RunOverview
    history: RunHistory
    settings: Settings
    parent: Parent | None
    data_digest: str  # of the training files, or "" if it is unknown
    best: BestScore | None  # None also for separate tasks, which have several
    held_out: str | None  # equal for runs whose best scores can be ranked

    @classmethod
    def read(cls, folder: Path, earlier: RunFacts | None = None) -> RunFacts:
        """Read a run. With earlier facts, only the new part of its log is searched."""
        try:
            settings = read_settings(folder)
        except CoterieError:  # A run with a damaged job file still has a state and a score.
            settings = {}
        scores = [*all_scores(folder).values()]
        best = scores[0] if len(scores) == 1 else None
        held_out = held_out_key(folder, settings, best.metric) if best else None
        if (parent := read_parent(folder)) is not None:  # Its adapter is a copy of the parent's.
            settings = {k: v for k, v in settings.items() if not k.startswith("task.adapter")}
        return cls(
            overview_of(folder),
            (earlier.history if earlier else RunHistory()).caught_up(folder / EVENTS_FILE),
            settings,
            parent,
            str(read_scoring(folder).get(TRAINING_DATA, "")),
            best,
            held_out,
        )

    def in_state(self, state: str | None) -> RunFacts:
        """Return the facts with the state of the run's job in the queue, if it has one."""
        return replace(self, overview=replace(self.overview, state=state)) if state else self

    @property
    def purpose(self) -> tuple[object, ...]:
        """A value that is equal for the runs whose settings are worth comparing."""
        if not self.settings:  # Such runs would differ from others in every setting.
            return (re.sub(r"-\d+$", "", self.overview.folder.name),)
        return tuple(self.settings.get(key) for key in PURPOSE_KEYS)

    @property
    def earlier_values(self) -> dict[str, list[object]]:
        """The values that settings had before a resume changed them, oldest first."""
        found = {key: [*values] for key, values in self.history.earlier_values.items()}
        for words in found.pop("script.args", ()):
            for key, value in flatten_job({"script": {"args": str(words).split()}}).items():
                # The log joins the arguments, so one that contains a space cannot be restored.
                if value != self.settings.get(key) and " " not in str(self.settings.get(key)):
                    found.setdefault(key, []).append(value)
        return found

    @property
    def data_name(self) -> str:
        """The training data as the job names it, or "" if the user's code reads it."""
        return str(self.settings.get("task.train", ""))

    @property
    def machines(self) -> list[str]:
        """The names of the agents that have joined, after one entry for the run's own agents."""
        agents = self.history.agents
        names = [name for name, is_ready in agents.items() if is_ready] or [*agents]
        has_own = self.settings.get("agents.local") != 0
        others = [name for name in names if not (has_own and OWN_AGENT.fullmatch(name))]
        num_own = len(names) - len(others) if names else self.history.num_agents * has_own
        place = str(self.settings.get("engine.kind", "local"))
        own = place if num_own == 1 else f"{place} ({num_own} agents)"
        return [own, *others] if num_own else others
