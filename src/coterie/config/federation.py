"""The `federation` section of a job file, in which guests train on their own data."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from coterie.config.fields import NAME_RULE, SLUG, CallableRef, Flag, JobSection, Positive
from coterie.errors import JobError

MAX_GUESTS = 10_000
FEDERATED_BUDGETS = ("rounds", "minutes")  # limits in `until` that are not metrics
BUFFERED_STALENESS = 50
NO_DATA = "this.process:NoData"  # in place of the datasets of an owner that has none

AtLeastOne = Annotated[int, Field(strict=True, ge=1)]
Ratio = Annotated[float, Field(strict=True, ge=1, allow_inf_nan=False)]
Algorithm = Literal["fedavg", "fedprox", "fedadam", "fedyogi", "fednova", "scaffold"]
Rule = Literal["mean", "median", "trimmed-mean", "krum", "multi-krum", "centred-clip", "fltrust"]
Attack = Literal["sign-flip", "noise", "nan", "huge-weight", "silent"]


class SimulatedGuests(JobSection):
    """The guests that `coterie federate --simulate` creates."""

    data: CallableRef | None = None
    """A function that takes a guest's number, counted from 0, and returns its dataset or a pair
    `(train, test)`. By default `task.train` is split among the guests."""
    dirichlet: Positive | None = None
    """The concentration of a Dirichlet split of each class. The lower it is, the more the guests'
    data differ. By default the split is even."""
    holdout: Annotated[float, Field(strict=True, ge=0, lt=1)] = 0.0
    """The fraction of each guest's samples that is held out for evaluation. With `scored_by:
    guests`, the default is 0.2."""
    speeds: dict[str, Positive] = Field(default_factory=dict)
    """The relative speed of guests, by name. The default of 1 stands for 100 local steps per
    simulated second."""
    attacks: dict[str, Attack] = Field(default_factory=dict)
    """The attack that a guest carries out, by name."""


class Federation(JobSection):
    """The guests of a federated run, and how their updates are checked and aggregated.

    >>> Federation(guests=3).names, Federation(guests=100, cohort=9).min_updates
    (('guest-0', 'guest-1', 'guest-2'), 5)
    """

    guests: AtLeastOne | list[str]
    """The number of invited guests, or their names. Each guest gets its own key."""
    start_with: AtLeastOne | None = None
    """The number of guests that must be present before the first round. The default is all
    guests."""
    cohort: AtLeastOne | None = None
    """The number of guests that train at the same time, drawn from those present. The default is
    all guests."""
    quorum: AtLeastOne | None = None
    """The number of updates that a round needs. The default is half of the smallest of `cohort`,
    `buffer` and `start_with`."""
    deadline_s: Positive = 600.0
    """The seconds after which a round ends without the guests that have not responded."""
    buffer: AtLeastOne | None = None
    """End a round as soon as this many updates have arrived, while the other guests keep training
    (FedBuff)."""
    max_staleness: Annotated[int, Field(strict=True, ge=0)] | None = None
    """The number of rounds by which an update may be late. The default is 0, or 50 with
    `buffer`."""
    algorithm: Algorithm = "fedavg"
    """The federated optimisation algorithm."""
    local_epochs: AtLeastOne = 1
    """The number of epochs that each guest trains in a round."""
    local_steps: AtLeastOne | None = None
    """The number of steps that each guest trains in a round, in place of `local_epochs`."""
    server_lr: Positive | None = None
    """The learning rate of the server's optimizer. The default is 1, or 0.03 for `fedadam` and
    `fedyogi`."""
    proximal_mu: Positive = 0.01
    """The weight of FedProx's proximal term, which pulls a guest towards the global parameters."""
    personal: list[str] = Field(default_factory=list)
    """Name patterns, such as `head.*`, of the parameters that each guest keeps for itself."""
    rule: Rule = "mean"
    """The rule that aggregates the updates. All rules except `mean` are robust to attackers."""
    faulty: AtLeastOne = 1
    """The number of malicious updates in a round that `trimmed-mean`, `krum` and `multi-krum`
    tolerate."""
    trusted: CallableRef | None = None
    """A function that returns the owner's small trusted dataset, for the rule `fltrust`."""
    max_weight_ratio: Ratio = 3.0
    """The largest weight of a guest, as a multiple of the median number of samples."""
    max_norm_ratio: Ratio = 3.0
    """The norm at which updates are clipped, as a multiple of the median norm. Updates with more
    than 30 times the clipping norm are refused."""
    masked_norm: Positive = 10.0
    """The norm at which guests clip their own updates under secure aggregation, where the server
    cannot see the norms."""
    evaluate_every: AtLeastOne | None = None
    """The number of rounds between evaluations on the guests' held-out data. By default only the
    final model is evaluated there."""
    scored_by: Literal["owner", "guests"] = "owner"
    """Whose held-out data gives the run's metrics and selects its best weights. If the task names
    no data, the default is `guests`."""
    split: Literal["content", "distinct", "random"] | None = None
    """How guests hold out samples, and how an owner holds out chats. `content`, the default,
    chooses them by their inputs. The others choose by position, and `distinct` keeps equal inputs
    on one side. A run keeps the split of the run that it resumes or starts from."""
    share_scores: Flag | None = None
    """Whether guests report their loss and metrics. By default they do, unless the job has
    `privacy`."""
    download: Literal["fp32", "fp16", "int8"] = "fp32"
    """The precision in which guests receive the model in each round. The server keeps float32
    weights, and sends the final model exactly. To compress uploads, set the job's `strategy`."""
    label: str = "label"
    """The column of the guests' tables that holds the target. A task of the kind `table` uses its
    own `label` instead."""
    simulation: SimulatedGuests = SimulatedGuests()
    """The data, speeds and attacks of the guests that `coterie federate --simulate` creates."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all invited guests."""
        if isinstance(self.guests, int):
            return tuple(f"guest-{number}" for number in range(self.guests))
        return tuple(self.guests)

    @property
    def num_guests(self) -> int:
        """The number of invited guests."""
        return self.guests if isinstance(self.guests, int) else len(self.guests)

    @property
    def cohort_size(self) -> int:
        """The number of guests that train at the same time, if enough are present."""
        return self.cohort or self.num_guests

    @property
    def min_updates(self) -> int:
        """The quorum, with its default applied."""
        first = min(self.buffer or self.cohort_size, self.start_with or self.num_guests)
        return self.quorum or math.ceil(first / 2)

    @property
    def staleness_limit(self) -> int:
        """The number of rounds by which an update may be late, with its default applied."""
        default = BUFFERED_STALENESS if self.buffer else 0
        return default if self.max_staleness is None else self.max_staleness

    @property
    def rule_min_updates(self) -> int:
        """The number of updates that the rule needs to tolerate `faulty` attackers."""
        if self.rule in ("mean", "fltrust"):
            return 1
        return 2 * self.faulty + (3 if self.rule.endswith("krum") else 1)

    def num_steps(self, num_samples: float, batch: int) -> int:
        """Return the local steps that a guest with `num_samples` samples takes in a round."""
        return self.local_steps or self.local_epochs * math.ceil(num_samples / batch)

    @field_validator("guests")
    @classmethod
    def _check_guests(cls, guests: int | list[str]) -> int | list[str]:
        names, num = ([], guests) if isinstance(guests, int) else (guests, len(guests))
        if not 1 <= num <= MAX_GUESTS:
            raise JobError(f"A federation must have 1 to {MAX_GUESTS:,} guests, not {num:,}.")
        counts = Counter(name.casefold() for name in names)  # names become file names
        for name in names:
            if not SLUG.fullmatch(name) or counts[name.casefold()] > 1:
                raise JobError(
                    f"The guest name {name!r:.80} is invalid or occurs twice, ignoring case. "
                    f"{NAME_RULE}"
                )
        return guests

    @model_validator(mode="after")
    def _check_numbers(self) -> Federation:
        num_updates = self.buffer or self.cohort_size
        limits = {
            "start_with": (self.num_guests, "guests"),
            "cohort": (self.num_guests, "guests"),
            "buffer": (self.cohort_size, "guests of a cohort"),
            "quorum": (num_updates, "updates of a round"),
        }
        for key, (limit, what) in limits.items():
            if (found := getattr(self, key) or 0) > limit:
                raise JobError(f"`{key}` is {found}, which exceeds the {limit} {what}. Lower it.")
        if num_updates < self.rule_min_updates:
            raise JobError(
                f"The rule {self.rule} with `faulty: {self.faulty}` needs at least "
                f"{self.rule_min_updates} updates in each round, but gets {num_updates}. Use more "
                "guests, or `rule: fltrust`."
            )
        if unknown := {*self.simulation.speeds, *self.simulation.attacks} - set(self.names):
            raise JobError(
                f"`simulation` names the unknown guest {min(unknown)!r}. Use the names of the "
                f"guests, such as {self.names[0]}."
            )
        return self

    @model_validator(mode="after")
    def _check_combination(self) -> Federation:
        if (self.rule == "fltrust") != (self.trusted is not None):
            raise JobError(
                "`rule: fltrust` and `trusted`, a small dataset of the owner, only work "
                "together. Set both or neither."
            )
        return self


def check_label(federation: Federation, label: str) -> None:
    """Raise JobError if a federation names another label than its table task does."""
    if federation.label not in (Federation.model_fields["label"].default, label):
        raise JobError(
            f"`federation.label` is {federation.label}, but guests read the column {label}, which "
            "`task.label` names. Remove `federation.label`."
        )


def stand_in_data(task: Mapping[str, Any], dataset: object) -> dict[str, Any]:
    """Return placeholders for a task's `train` and `test`, so that it passes validation."""
    reads_files = task.get("kind") in ("table", "language_model")
    return {"train": ""} if reads_files else {"train": dataset, "test": dataset}


def with_owner_data(job: Mapping[str, Any]) -> Mapping[str, Any]:
    """Fill in `task.train` and `task.test` if a federation's owner has left them out."""
    task, federation = job.get("task"), job.get("federation")
    if federation is None or not isinstance(task, Mapping) or "train" in task:
        return job
    if task.get("test"):
        return {**job, "task": {"train": task["test"], **task}}
    if not isinstance(task.get("validation"), str | list):
        if not isinstance(federation, Mapping) or federation.get("scored_by") == "owner":
            return job  # Validation reports the missing key.
        federation = {"scored_by": "guests", **federation}
    return {**job, "task": {**task, **stand_in_data(task, NO_DATA)}, "federation": federation}
