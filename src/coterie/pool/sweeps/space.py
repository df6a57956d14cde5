"""The settings that a sweep varies, and the job of each trial."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Mapping, Sequence

from pydantic import BaseModel

from coterie.config.job import Job, parse_job
from coterie.config.overrides import with_overrides
from coterie.errors import JobError
from coterie.migrations.jobs import migrate_job

MAX_TRIALS = 256
NUMBER = r"\s*([-+]?(?:\d+(?:\.\d+)?|\.\d+)(?:[eE][-+]?\d+)?)\s*"
SHORT_KEYS = {
    "lr": "optimizer.with.lr",
    "lora": "task.lora.rank",
    "bits": "task.bits",
    **{name: f"until.{name}" for name in ("epochs", "steps")},
    **{name: f"task.grpo.{name}" for name in ("group-size", "temperature", "kl-penalty")},
}
BOOLEANS = ("true", "false")
Settings = Mapping[str, str]  # The values are text, as on a command line.


class Axis(BaseModel):
    """A setting with its values, or with the two ends of its range.

    >>> Axis.parse("widths=[8, 8],[16]").values
    ['[8, 8]', '[16]']
    >>> print(Axis.parse("lr=1e-5..1e-2").describe())
    lr from 1e-5 to 1e-2, on a logarithmic scale
    """

    name: str
    values: list[str]
    is_range: bool = False

    @classmethod
    def parse(cls, text: str) -> Axis:
        name, _, listed = (part.strip() for part in text.partition("="))
        ends = re.fullmatch(rf"{NUMBER}\.\.{NUMBER}", listed)
        values = [*ends.groups()] if ends else _split(listed)
        is_wrong_range = re.match(rf"{NUMBER}\.\.", listed) and not (
            ends and -math.inf < float(ends[1]) < float(ends[2]) < math.inf
        )
        if not (name and all(values)) or is_wrong_range:
            raise JobError(
                f"--sweep cannot use {text!r}. Write a list such as batch=16,32,64, or a rising "
                "range such as lr=1e-5..1e-2."
            )
        if len({*values}) < len(values):
            raise JobError(f"--sweep lists a value of {name} twice. Remove one of them.")
        return cls(name=name.removeprefix("--"), values=values, is_range=bool(ends))

    @property
    def key(self) -> str:
        """The key of the job that this setting changes, unless the job runs a script."""
        return SHORT_KEYS.get(self.name.replace("_", "-"), self.name)

    @property
    def is_integer(self) -> bool:
        return all(re.fullmatch(r"[-+]?\d+", each) for each in self.values)

    @property
    def is_logarithmic(self) -> bool:
        low, high = map(float, self.values)
        return low > 0 and high / low > 9.999

    @property
    def num_values(self) -> float:
        if not self.is_range:
            return len(self.values)
        return int(self.values[1]) - int(self.values[0]) + 1 if self.is_integer else math.inf

    def describe(self) -> str:
        if not self.is_range:
            return f"{self.name} among {', '.join(self.values)}"
        kinds = ", in whole numbers" * self.is_integer
        kinds += ", on a logarithmic scale" * self.is_logarithmic
        return f"{self.name} from {self.values[0]} to {self.values[1]}{kinds}"


def _split(text: str) -> list[str]:
    """Split a text at the commas that are outside of brackets."""
    parts = [""]
    depth = 0
    for char in text:
        depth += (char in "[{(") - (char in "]})")
        if char == "," and not depth:
            parts.append("")
        else:
            parts[-1] += char
    return [part.strip() for part in parts]


class Space(BaseModel):
    """The axes of a grid, or of a search if it has a number of trials."""

    axes: list[Axis]
    num_searched: int = 0
    num_train: int = 0  # the examples to which `finetune` has fitted the job's schedule

    @classmethod
    def parse(cls, texts: Sequence[str], num_trials: int | None) -> Space:
        """Parse the values of `--sweep` and `--trials`."""
        axes = [*map(Axis.parse, texts)]
        size = math.prod(axis.num_values for axis in axes)
        if not axes:
            raise JobError("--trials needs settings to search. Add one, as in --sweep lr=1e-5..1.")
        if len({axis.key for axis in axes}) < len(axes):
            raise JobError("--sweep names a setting twice. List all its values in one option.")
        if not num_trials and any(axis.is_range for axis in axes):
            raise JobError("A range needs a number of trials. Add --trials N, or list the values.")
        if (num_trials or size) > MAX_TRIALS:
            raise JobError(
                f"A sweep has at most {MAX_TRIALS} trials, and this one has {num_trials or size:,}."
                " List fewer values, or search among them with a lower --trials."
            )
        if num_trials and num_trials > size:
            raise JobError(
                f"These settings have only {size} combinations. Lower --trials, or write a range "
                "of fractions with decimal points, as in 0.0..1.0."
            )
        return cls(axes=axes, num_searched=num_trials or 0)

    def checked_settings(self) -> list[Settings]:
        """Return all trials of a grid. For a search, return each value and each end of a range."""
        if self.num_searched:
            first = {axis.name: axis.values[0] for axis in self.axes}
            return [first, *(first | {a.name: v} for a in self.axes for v in a.values[1:])]
        names = [axis.name for axis in self.axes]
        grid = itertools.product(*(axis.values for axis in self.axes))
        return [dict(zip(names, values, strict=True)) for values in grid]

    def trial_job(self, base: Job, settings: Settings, is_stored: bool = False) -> Job:
        """Return the job with a trial's settings, or raise JobError if it is invalid.

        The settings of a space that `is_stored` in the queue are migrated.
        """
        values = base.model_dump(by_alias=True)
        if base.script is not None:
            values["script"]["args"] = _script_args(base.script.args, settings)
            if settings.get("seed", "").isdecimal():  # The job's seed shuffles shared batches.
                values["seed"] = int(settings["seed"])
            return parse_job(values)
        axes = sorted(self.axes, key=lambda axis: axis.key)  # A section precedes its keys.
        overrides = [f"{axis.key}={settings[axis.name]}" for axis in axes]
        source = f"The trial {settings_text(settings)}"

        def with_settings(texts: Sequence[str]) -> Job:
            changed = with_overrides(values, texts, "--sweep")
            return parse_job(migrate_job(changed) if is_stored else changed, source)

        job = with_settings(overrides)
        if self.num_train and job.scheduler and "total_iters" in job.scheduler.kwargs:
            num_steps = job.until.get("epochs", math.inf) * math.ceil(self.num_train / job.batch)
            num_steps = math.ceil(min(num_steps, job.until.get("steps", math.inf)))
            job = with_settings([f"scheduler.with.total_iters={num_steps}", *overrides])
        return job


def _script_args(args: Sequence[str], settings: Settings) -> list[str]:
    """Put each value in place of its `{name}`, or else append it as an option.

    A flag that the arguments have without a value stays for `true`, and is removed for `false`.

    >>> _script_args(["optim.lr={lr}"], {"lr": "0.1", "width": "8"})
    ['optim.lr=0.1', '--width=8']
    """
    result = [*args]
    for name, value in settings.items():
        mark = f"{{{name}}}"
        is_flag = False
        for each, following in zip(args, [*args[1:], ""], strict=False):
            option, equals, given = each.partition("=")
            if option != f"--{name}" or mark in (given if equals else following):
                continue
            has_value = equals or following.lower() in (*BOOLEANS, "yes", "no", "0", "1")
            if not (is_flag := value.lower() in BOOLEANS and not has_value):
                raise JobError(f"The sweep sets --{name}. Remove it, or write --{name}={mark}.")
        if is_flag and value.lower() == "false":
            result = [each for each in result if each != f"--{name}"]
        if is_flag or any(each.rpartition("=")[2] == mark for each in args):
            result = [each.replace(mark, value) for each in result]
        elif any(mark in each for each in args):  # It may name only the output of equal trials.
            raise JobError(
                f"{mark} is only a part of an argument, so the script might not receive its value. "
                f"Add --{name}={mark}, or sweep the whole argument."
            )
        else:
            result.append(f"--{name}={value}")
    return result


def settings_text(settings: Settings) -> str:
    return " ".join(f"{name}={value}" for name, value in settings.items())
