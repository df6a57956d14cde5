"""Turns the settings of `coterie finetune` and `coterie.finetune` into keys of a job."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

from coterie.config.chat_options import SYSTEM_PROMPT, ColumnRole
from coterie.errors import JobError
from coterie.launch.jobs.run_settings import RunSettings

DEFAULT_RANK = 8
ONLINE_RANK = 4  # Generators receive the adapter after each step.


@dataclass(frozen=True)
class FinetuneSettings(RunSettings):
    """What the user has chosen. The reference of `coterie finetune` describes each setting."""

    lora: int | None = None
    full: bool = False
    full_modules: Sequence[str] | None = None
    max_length: int | None = None
    validation: float | str | Path | None = None
    encoding: str | None = None
    columns: Mapping[str, str] | None = None
    keep: Sequence[str] | None = None
    ignore: Sequence[str] | None = None
    template_options: Mapping[str, Any] | None = None
    system_prompt: str | None = None
    stages: int | None = None
    bits: int | None = None
    compare: bool = True
    trust_remote_code: bool = False
    rewards: list[str] | None = None
    reward_weights: Sequence[float] | None = None
    call_timeout_s: float | None = None
    call_threads: int | None = None
    teacher: str | None = None
    teacher_bits: int | None = None
    tools: list[str] | None = None
    group_size: int | None = None
    max_new_tokens: int | None = None
    temperature: float | None = None
    kl_penalty: float | None = None
    skip_cut_off: bool = False
    changed_keys: Sequence[str] | None = None  # as `key=value`
    resume: bool = False
    resume_from: Path | None = None
    start_from: str | None = None
    guests: str | None = None  # their number, or their names with commas
    rounds: int | None = None
    label: str | None = None
    objective: str | None = None  # of an encoder

    @property
    def is_named(self) -> bool:
        """Whether the user has chosen the name of the run."""
        return any(each.partition("=")[0].strip() == "name" for each in self.overrides())

    @property
    def fraction_or_file(self) -> float | str | None:
        return None if self.validation is None else _fraction_or_file(str(self.validation))

    @property
    def fraction(self) -> float | None:
        """The fraction to hold out, if `validation` is one."""
        return found if isinstance(found := self.fraction_or_file, float) else None

    @property
    def ignored_names(self) -> list[str]:
        return [name.strip() for each in self.ignore or () for name in each.split(",")]

    @property
    def full_module_names(self) -> list[str]:
        """The names in `full_modules`, whose entries may be lists with commas."""
        return [name.strip() for each in self.full_modules or () for name in each.split(",")]

    def task(self, model: str, data: str | list[str]) -> dict[str, Any]:
        """Return the job's `task` section.

        >>> FinetuneSettings(full=True, validation="0.1").task("gpt2", "a.csv")
        {'model': 'gpt2', 'train': 'a.csv', 'lora': None, 'validation': 0.1, 'optimizer_bits': ...}
        """
        if self.full and self.lora is not None:
            raise JobError("--lora cannot be combined with --full. Use one of them.")
        if self.full and self.full_modules:
            raise JobError("--full-modules cannot be combined with --full. Use one of them.")
        if self.bits not in (None, 32, 16, 8, 4):
            raise JobError(f"--bits must be 32, 16, 8 or 4, but it is {self.bits}.")
        objective = self.objective_section()
        rank = None if self.full else self.lora or (ONLINE_RANK if objective else DEFAULT_RANK)
        system = {} if self.system_prompt is None else {SYSTEM_PROMPT: self.system_prompt}
        optional = {
            "validation": self.fraction_or_file,
            "encoding": self.encoding or None,
            "columns": dict(self.columns or {}) or None,
            "keep": list(self.keep or ()) or None,
            "ignore": self.ignored_names or None,
            "template_options": {**(self.template_options or {}), **system} or None,
            "max_length": self.max_length,
            "stages": self.stages,
            "bits": self.bits,
            "optimizer_bits": "auto" if self.full and not self.guests else None,
            "trust_remote_code": self.trust_remote_code or None,
        }
        given = {key: value for key, value in optional.items() if value is not None}
        lora = {"rank": rank, "full_modules": self.full_module_names} if self.full_modules else rank
        return {"model": model, "train": data, "lora": lora, **given, **objective}

    def check_data(self, has_data: bool) -> None:
        """Raise JobError unless either files or guests provide the training data."""
        if self.guests and has_data:
            raise JobError(
                "With --guests, only the guests train. To evaluate on your own file, pass it with "
                "--validation. To train on it, join as a guest."
            )
        if not (self.guests or has_data):
            raise JobError("The data is missing. Name a file after the model, or add --guests.")
        if (self.epochs or self.steps) if self.guests else self.rounds:
            raise JobError("Use --rounds with --guests, and --epochs or --steps without them.")
        has_file = isinstance(self.fraction_or_file, str)
        about_files = self.validation or self.columns or self.keep or self.ignore or self.encoding
        if self.guests and about_files and not has_file:
            raise JobError(
                "Each guest decides how its data is read and held out. Remove the options for "
                "data, or name your own file with --validation."
            )

    def objective_section(self) -> dict[str, Any]:
        """Return the keys that rewards, a teacher or tools add to the job's `task`.

        >>> FinetuneSettings(rewards=["number"], group_size=4).objective_section()
        {'grpo': {'rewards': ['number'], 'group_size': 4}}
        """
        if self.rewards and self.teacher:
            raise JobError("--reward cannot be combined with --teacher. Use one after the other.")
        if self.teacher_bits and not self.teacher:
            raise JobError("--teacher-bits needs a teacher. Add --teacher MODEL.")
        names = ("rewards", "teacher", "teacher_bits", "tools", "group_size", "max_new_tokens")
        given = {name: value for name in names if (value := getattr(self, name))}
        if given and not (self.rewards or self.teacher):
            raise JobError(
                "--tool, --group-size and --max-new-tokens concern responses that the model "
                "generates during training. Add --reward or --teacher, or remove them."
            )
        for name in ("temperature", "kl_penalty", "skip_cut_off"):
            if (value := getattr(self, name)) is not None and value is not False:
                if not self.rewards:
                    option = f"--{name.replace('_', '-')}"
                    raise JobError(f"{option} applies only to GRPO. Add --reward, or remove it.")
                given[name] = value
        given |= self._function_keys()
        return {"grpo" if self.rewards else "distillation": given} if given else {}

    def _function_keys(self) -> dict[str, Any]:
        if self.reward_weights and not self.rewards:
            raise JobError("--reward-weight needs rewards. Add --reward, or remove the weights.")
        keys: dict[str, Any] = {
            "reward_weights": [*self.reward_weights] if self.reward_weights else None,
            "call_timeout_s": self.call_timeout_s,
            "call_threads": self.call_threads,
        }
        given = {key: value for key, value in keys.items() if value is not None}
        if given and not (self.rewards or self.tools):
            raise JobError(
                "--call-timeout and --call-threads concern rewards and tools. Add --reward or "
                "--tool, or remove them."
            )
        return given

    def overrides(self) -> list[str]:
        """Return the settings outside the `task` section as `key=value` overrides.

        >>> FinetuneSettings(steps=5, lr=1e-5, changed_keys=["seed=1"]).overrides()
        ['until.steps=5', 'optimizer.with.lr=1.0e-05', 'seed=1']
        """
        from coterie.config.yaml_io import write_inline

        keys: dict[str, object] = {"until.rounds": self.rounds}
        if self.guests:
            names = [name.strip() for name in self.guests.split(",")]
            keys["federation.guests"] = int(self.guests) if self.guests.isdecimal() else names
        own = [f"{key}={write_inline(value)}" for key, value in keys.items() if value is not None]
        return [*super().overrides(), *own, *(self.changed_keys or ())]


def _fraction_or_file(text: str) -> float | str:
    try:
        fraction = float(text)
    except ValueError:
        return text
    if not 0 <= fraction < 1:
        raise JobError(f"--validation is {text}. Use a fraction below 1, such as 0.1, or a file.")
    return fraction


def parse_columns(texts: list[str]) -> dict[str, str]:
    """Parse the values of --columns.

    >>> parse_columns(["prompt=Ticket, in full,response=Reply"])
    {'prompt': 'Ticket, in full', 'response': 'Reply'}
    """
    columns: dict[str, str] = {}
    for pair in (pair for text in texts for pair in re.split(r",(?=\s*\w+\s*=)", text)):
        role, _, name = map(str.strip, pair.partition("="))
        if role not in get_args(ColumnRole) or role in columns or not name:
            raise JobError(
                f"--columns cannot use {pair!r}. Name each part once, as in prompt=NAME,"
                f"response=NAME. The parts are {', '.join(get_args(ColumnRole))}."
            )
        columns[role] = name
    return columns
