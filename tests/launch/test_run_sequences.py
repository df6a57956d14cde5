"""Seeded sequences of commands that train, stop, resume, branch and predict while a table changes.

No earlier run may change, no recorded setting may be false, and no trained row may be scored.
"""

import hashlib
import json
import random
import signal
from dataclasses import dataclass, field
from datetime import date, timedelta
from pathlib import Path

import pytest
from torch.optim.optimizer import register_optimizer_step_pre_hook
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.job import load_job
from coterie.data.features.table_split import LabelledRows
from coterie.runs.checkpoints.checkpoint import run_checkpoints
from coterie.runs.folder.parent import read_parent
from coterie.serving.loading.source import Source

NUM_COMMANDS = 6
SPLITS = ("", "", "--split-by-group shop", "--split-by-time day")
ACTIONS = ("train", "resume", "resume", "go back", "rename", "from", "from data", "predict")
# A command may stop for these reasons, before it changes anything.
REFUSALS = ("already been trained on all", "Resume with the same dataset", "its categories are")


class Table:
    """Rows that are known by their number, which is the whole part of their `size`."""

    def __init__(self, draw):
        self.draw = draw
        self.labels = draw.choice([["cat", "dog"], [n / 8 for n in range(999)]])
        self.rows = {}
        self.formats = ("{:.1f}", "{:d}", "{:%Y-%m-%d}", "${:.2f}")
        self.add(60)
        self.write()

    def add(self, num):
        first = max(self.rows, default=-1) + 1
        self.rows |= {n: self.draw.choice(self.labels) for n in range(first, first + num)}

    def change(self):
        draw = self.draw
        chosen = draw.sample([*self.rows], len(self.rows))
        kind = draw.choice(["sort", "add", "replace", "remove", "correct", "format"])
        if kind == "sort":
            self.rows = {n: self.rows[n] for n in chosen}
        if kind in ("add", "replace"):
            self.add(8)
        if kind in ("remove", "replace"):
            self.rows = {n: label for n, label in self.rows.items() if n not in chosen[:8]}
        if kind == "correct":
            self.rows |= {n: draw.choice(self.labels) for n in chosen[:20]}
        if kind == "format":
            days = draw.choice(["{:%d %b %Y}", "{:%Y/%m/%d}", "{:%Y-%m-%dT00:00:00}"])
            self.formats = ("{:.3f}", "{:.1f}", days, draw.choice(["${:.0f}", "{:d}"]))
        self.write()

    def write(self):
        lines = ["size,rooms,day,price,shop,y"]
        for n, label in self.rows.items():
            values = n + n % 7 / 10, n % 3, date(2024, 1, 1) + timedelta(n), n * 37 % 90
            cells = map(str.format, self.formats, values)
            lines.append(f"{','.join(cells)},shop {n // 3},{label}")
        Path("t.csv").write_text("\n".join(lines))


@dataclass
class Seen:
    """What a command or a run has really done, whatever it has recorded."""

    trained: set = field(default_factory=set)
    scored: set = field(default_factory=set)
    rates: list = field(default_factory=list)  # of each step


@pytest.fixture
def watched(tmp_path, monkeypatch):
    """Return a function that runs a command, and interrupts it in a step if one is given."""
    monkeypatch.chdir(tmp_path)
    held_out = LabelledRows.held_out

    def run(line, stop_step=None):
        seen = Seen()

        def note_split(rows, split):
            is_held = held_out(rows, split)
            numbers = [int(float(rows.table.cells("size")[row])) for row in rows.rows_S.tolist()]
            seen.scored = {n for n, is_scored in zip(numbers, is_held, strict=True) if is_scored}
            seen.trained = {*numbers} - seen.scored
            return is_held

        def note_step(optimizer, *_):
            if "Adam" not in type(optimizer).__name__:  # Another one fits the constant baseline.
                return
            seen.rates.append(optimizer.param_groups[0]["lr"])
            if len(seen.rates) == stop_step:
                signal.raise_signal(signal.SIGINT)

        monkeypatch.setattr(LabelledRows, "held_out", note_split)
        with register_optimizer_step_pre_hook(note_step):
            return CliRunner().invoke(app, line.split(), catch_exceptions=False), seen

    return run


def contents():
    return {path: path.is_file() and path.read_bytes() for path in Path("runs").rglob("*")}


def changed_since(before):
    """Return the files and folders of the runs that are new, different or gone."""
    after = contents()
    return [path for path in before | after if before.get(path) != after.get(path)]


def step_of(checkpoint):
    return int(checkpoint.name.removeprefix("step-"))


def check_recorded_rates(run, rates):
    """The job and the `changed` events must give the rate of each step that the run has taken."""
    parent = read_parent(run)
    first = int(parent.step) if parent and parent.has_optimizer_state else 0
    assert step_of(run_checkpoints(run)[0]) == len(rates)
    recorded = [load_job(run / "job.yaml").optimizer.kwargs["lr"]] * len(rates)
    events = [*map(json.loads, (run / "events.jsonl").read_text().splitlines())]
    for event in reversed(events):
        if event["kind"] == "changed" and (pair := event["settings"].get("optimizer.with.lr")):
            recorded[: event["step"]] = [pair[0]] * event["step"]
    assert recorded[first:] == rates[first:]


def check_parent(run, old, weights):
    parent = read_parent(run)
    assert (parent.folder, parent.sha256) == (
        str(old.resolve()),
        hashlib.sha256(weights).hexdigest(),
    )


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.slow if n >= 3 else ()) for n in range(200)]
)
def test_sequence(seed, watched):
    draw = random.Random(seed)
    table = Table(draw)
    from_data = f"train t.csv --label y --batch 16 {draw.choice(SPLITS)}"
    runs = {}
    for number in range(NUM_COMMANDS):
        old = draw.choice([*runs]) if runs else None
        action = draw.choice(ACTIONS) if runs else "train"
        if runs and draw.random() < 0.6:
            table.change()
        before = contents()
        if action == "predict":
            result, seen = watched(f"predict {old}")
            assert result.exit_code == 0 or REFUSALS[0] in " ".join(result.output.split())
            assert not seen.scored & runs[old].trained
            assert not changed_since(before)
            continue

        line, earlier, continued = from_data, Seen(), None
        if action.startswith("from"):
            line = f"train {old}/job.yaml" if action == "from" else "train t.csv"
            line += f" --from {old}"
            earlier = Seen(runs[old].trained)
            weights = Source.find(old).weights().path.read_bytes()
        elif action != "train":
            folders = run_checkpoints(old)
            saved = draw.choice(folders) if action == "go back" else folders[0]
            line = f"train {old}/job.yaml --resume-from {saved}"
            line += f" --name other{number}" * (action == "rename")
            earlier = Seen(runs[old].trained, rates=runs[old].rates[: step_of(saved)])
            continued = old if action != "rename" and saved == folders[0] else None
            weights = (saved / "model.safetensors").read_bytes()
        num_steps = draw.randint(1, 5)
        stop_step = draw.choice([None, None, draw.randint(1, num_steps)])
        line += f" --lr {2 ** -draw.randint(6, 9)} --epochs 99"
        result, seen = watched(f"{line} --steps {len(earlier.rates) + num_steps}", stop_step)

        if result.exit_code == 2:
            assert any(each in " ".join(result.output.split()) for each in REFUSALS), result.output
            assert not changed_since(before)
            continue
        assert result.exit_code == (130 if stop_step else 0), result.output
        assert len(seen.rates) == (stop_step or num_steps)
        [run] = {Path(*path.parts[:2]) for path in changed_since(before)}
        assert run == continued if continued else run not in before
        runs[run] = Seen(earlier.trained | seen.trained, rates=earlier.rates + seen.rates)
        assert seen.scored
        assert not seen.scored & runs[run].trained
        check_recorded_rates(run, runs[run].rates)
        if action != "train" and not continued:
            check_parent(run, old, weights)
