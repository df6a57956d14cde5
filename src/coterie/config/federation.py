"""The federation section of a job file: guests that learn on data of their own."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from coterie.config.fields import NAME_RULE, SLUG, CallableRef, Flag, JobSection, Positive
from coterie.errors import JobError

MAX_GUESTS = 10_000
FEDERATED_BUDGETS = ("rounds", "minutes")  # limits in `until` that are no metrics
BUFFERED_STALENESS = 50

AtLeastOne = Annotated[int, Field(strict=True, ge=1)]
Ratio = Annotated[float, Field(strict=True, ge=1, allow_inf_nan=False)]
Algorithm = Literal["fedavg", "fedprox", "fedadam", "fedyogi", "fednova", "scaffold"]
Rule = Literal["mean", "median", "trimmed-mean", "krum", "multi-krum", "centred-clip", "fltrust"]
Attack = Literal["sign-flip", "noise", "nan", "huge-weight", "silent"]


class SimulatedGuests(JobSection):
    """The guests of `coterie federate --simulate`."""

    data: CallableRef | None = None
    """(number of a guest, from 0) -> its Dataset, or (train, test); by default task.train is
    split."""
    dirichlet: Positive | None = None
    """Splits each class by Dirichlet(alpha): the lower, the more guests differ; by default
    evenly."""
    holdout: Annotated[float, Field(strict=True, ge=0, lt=1)] = 0.0
    """The part of each guest's samples on which it scores the model."""
    speeds: dict[str, Positive] = Field(default_factory=dict)
    """Local steps a second, in hundreds, by guest; by default 1. Time is simulated."""
    attacks: dict[str, Attack] = Field(default_factory=dict)
    """How guests misbehave, by name."""


class Federation(JobSection):
    """Who takes part in a federated run, and how their updates are checked and combined.

    >>> Federation(guests=3).names, Federation(guests=100, cohort=9).min_updates
    (('guest-0', 'guest-1', 'guest-2'), 5)
    """

    guests: AtLeastOne | list[str]
    """The names of those who are invited, or their number; each gets a key of its own."""
    start_with: AtLeastOne | None = None
    """Guests that have to be present before the first round; by default all."""
    cohort: AtLeastOne | None = None
    """Guests that learn at once, drawn from those present; by default all."""
    quorum: AtLeastOne | None = None
    """Updates without which no round ends; by default half of the first cohort."""
    deadline_s: Positive = 600.0
    """Seconds after which a round ends without those who have not answered."""
    buffer: AtLeastOne | None = None
    """Ends a round as soon as so many updates have come, while the others go on (FedBuff)."""
    max_staleness: Annotated[int, Field(strict=True, ge=0)] | None = None
    """Rounds by which an update may be late; by default 0, or 50 with a buffer."""
    algorithm: Algorithm = "fedavg"
    """How guests learn, and how the model follows them."""
    local_epochs: AtLeastOne = 1
    """Passes of a guest over its data in a round."""
    local_steps: AtLeastOne | None = None
    """Steps of each guest in a round, instead of passes."""
    server_lr: Positive | None = None
    """The rate of the outer optimizer; by default 1, or 0.03 for fedadam and fedyogi."""
    proximal_mu: Positive = 0.01
    """Of fedprox: how strongly a guest is drawn to the global parameters."""
    personal: list[str] = Field(default_factory=list)
    """Patterns of parameters, such as head.*, that each guest keeps for itself."""
    rule: Rule = "mean"
    """The aggregation rule."""
    faulty: AtLeastOne = 1
    """Wrong updates a round that trimmed-mean, krum and multi-krum tolerate."""
    trusted: CallableRef | None = None
    """Of fltrust: () -> a small Dataset of the owner."""
    max_weight_ratio: Ratio = 3.0
    """No guest counts for more samples than so many times the median."""
    max_norm_ratio: Ratio = 3.0
    """Updates are clipped at so many times the median length, and refused at 30 times that."""
    masked_norm: Positive = 10.0
    """With secure aggregation, which hides lengths: the length at which guests clip updates."""
    evaluate_every: AtLeastOne | None = None
    """Rounds between scores on the guests' held-out data; by default at the end only."""
    share_scores: Flag | None = None
    """Whether guests report their loss and scores; by default they do, except with privacy."""
    download: Literal["fp32", "fp16", "int8"] = "fp32"
    """The precision in which guests receive the model in each round. The server keeps float32
    weights, and sends the final model exactly. To compress uploads, set the job's `strategy`."""
    label: str = "label"
    """The column of guests' tables that holds the target."""
    simulation: SimulatedGuests = SimulatedGuests()
    """The guests of --simulate."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all who are invited."""
        if isinstance(self.guests, int):
            return tuple(f"guest-{number}" for number in range(self.guests))
        return tuple(self.guests)

    @property
    def num_guests(self) -> int:
        """The number of those who are invited."""
        return self.guests if isinstance(self.guests, int) else len(self.guests)

    @property
    def cohort_size(self) -> int:
        """Guests that learn at once, if so many are present."""
        return self.cohort or self.num_guests

    @property
    def min_updates(self) -> int:
        """The quorum."""
        first = min(self.buffer or self.cohort_size, self.start_with or self.num_guests)
        return self.quorum or math.ceil(first / 2)

    @property
    def staleness_limit(self) -> int:
        """Rounds by which an update may be late."""
        default = BUFFERED_STALENESS if self.buffer else 0
        return default if self.max_staleness is None else self.max_staleness

    @property
    def rule_min_updates(self) -> int:
        """Updates without which the rule promises nothing."""
        if self.rule in ("mean", "fltrust"):
            return 1
        return 2 * self.faulty + (3 if self.rule.endswith("krum") else 1)

    def num_steps(self, num_samples: float, batch: int) -> int:
        """The local steps in a round of a guest with so many samples."""
        return self.local_steps or self.local_epochs * math.ceil(num_samples / batch)

    @field_validator("guests")
    @classmethod
    def _check_guests(cls, guests: int | list[str]) -> int | list[str]:
        names, num = ([], guests) if isinstance(guests, int) else (guests, len(guests))
        if not 1 <= num <= MAX_GUESTS:
            raise JobError(f"A federation must have 1 to {MAX_GUESTS:,} guests, not {num:,}.")
        counts = Counter(name.casefold() for name in names)  # they name files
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


def with_owner_data(job: Mapping[str, Any]) -> Mapping[str, Any]:
    """The values of a job; the owner of a federation needs no training data."""
    task = job.get("task")
    if job.get("federation") is None or not isinstance(task, Mapping) or "test" not in task:
        return job
    return {**job, "task": {"train": task["test"], **task}}
