"""The `privacy` section of a job file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal

from pydantic import Field, model_validator

from coterie.config.federation import Federation
from coterie.config.fields import Flag, JobSection, Positive
from coterie.errors import JobError

MIN_NOISE = 0.1  # less noise protects nothing, and is slow to account for
MIN_SECURE_GUESTS = 3  # with two, each could subtract its own update from the sum
MAX_SECURE_GUESTS = 50  # the time to unmask grows with the cube of this number


class Privacy(JobSection):
    """Differential privacy, secure aggregation, or both, for a federated run.

    >>> Privacy(epsilon=8).protects_guests, Privacy(epsilon=8, unit="record").hides_updates
    (True, False)
    """

    epsilon: Annotated[float, Field(strict=True, ge=0.01, le=100)] | None = None
    """The differential privacy budget of the whole run. Lower values are more private."""
    delta: Annotated[float, Field(strict=True, ge=1e-12, le=0.01)] = 1e-5
    """The delta of the guarantee. It should be far below one divided by the number of guests or
    records."""
    unit: Literal["guest", "record"] = "guest"
    """What the guarantee protects: all the data of one guest, or one record."""
    clip: Positive = 1.0
    """The norm at which a guest's update, or a record's gradient, is clipped."""
    noise: Annotated[float, Field(strict=True, ge=MIN_NOISE, le=1e6)] | None = None
    """The noise multiplier, which is the standard deviation divided by `clip`. The default is the
    least noise with which the budget lasts for `until.rounds`."""
    secure_aggregation: Flag = False
    """Whether guests mask their updates, so that the server sees only their sum. This is
    experimental."""

    @property
    def protects_guests(self) -> bool:
        """Whether the server adds noise that hides whole guests."""
        return self.epsilon is not None and self.unit == "guest"

    @property
    def protects_records(self) -> bool:
        """Whether each guest adds noise that hides its records."""
        return self.epsilon is not None and self.unit == "record"

    @property
    def hides_updates(self) -> bool:
        """Whether the server may use only the sum of the updates."""
        return self.protects_guests or self.secure_aggregation

    @property
    def packages(self) -> tuple[str, ...]:
        """The import names of the optional packages that these settings need."""
        needed = {
            "dp_accounting": self.epsilon is not None,
            "cryptography": self.secure_aggregation,
            "Crypto": self.secure_aggregation,
        }
        return tuple(name for name in needed if needed[name])

    def describe(self) -> list[str]:
        """Return the promises that a guest reads before it consents."""
        lines = []
        if self.epsilon is not None:
            promise = (
                "this machine adds noise that hides each record, but not their number"
                if self.protects_records
                else "the coordinator promises noise that hides your data from users of the model"
            )
            lines.append(f"{promise} (epsilon {self.epsilon:g}, delta {self.delta:g})")
        if self.secure_aggregation:
            lines.append(
                "updates are masked: a coordinator that follows the protocol sees only their sum "
                "(experimental)"
            )
        elif self.protects_guests:
            lines.append("the coordinator itself sees your updates without noise")
        return lines

    @model_validator(mode="after")
    def _check_purpose(self) -> Privacy:
        if self.epsilon is not None:
            return self
        for key in ("delta", "unit", "clip", "noise"):
            if getattr(self, key) != Privacy.model_fields[key].default:
                raise JobError(
                    f"`{key}` has no effect without `epsilon`. Add, for example, `epsilon: 8`."
                )
        if not self.secure_aggregation:
            raise JobError(
                "The section protects nothing. Set `epsilon` or `secure_aggregation: true`."
            )
        return self


def check_privacy(privacy: Privacy, federation: Federation, until: Mapping[str, float]) -> None:
    """Raise JobError if the numbers of rounds and guests do not suit the privacy settings."""
    if privacy.epsilon is not None and privacy.noise is None and "rounds" not in until:
        raise JobError(
            "`privacy.epsilon` is spread over `until.rounds`, which is missing. Add it, or set "
            "`privacy.noise` to stop the run when the budget is spent."
        )
    size = federation.cohort_size
    num_guests = federation.num_guests
    if privacy.protects_guests and privacy.delta * num_guests >= 1:
        raise JobError(
            f"`privacy.delta` must be below one in {num_guests:,} guests, because "
            f"{privacy.delta:g} would allow publishing a guest's data. Lower it."
        )
    if not privacy.secure_aggregation:
        return
    if not MIN_SECURE_GUESTS <= size <= MAX_SECURE_GUESTS:
        raise JobError(
            f"Secure aggregation needs {MIN_SECURE_GUESTS} to {MAX_SECURE_GUESTS} guests in each "
            f"round, not {size:,}. Change `federation.guests` or `federation.cohort`."
        )
