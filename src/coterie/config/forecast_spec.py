"""The `task.forecast` section, which turns the rows of a table into time series."""

from __future__ import annotations

from typing import Annotated, Literal, get_args

from pydantic import Field, model_validator

from coterie.config.column_spec import Name, Number
from coterie.config.fields import JobSection, omitted_if_none
from coterie.errors import JobError

Steps = Annotated[int, Field(strict=True, ge=1)]
Method = Literal["last_value", "drift", "seasonal_naive", "smoothing"]
Gaps = Literal["zero", "unknown"]
METHODS: tuple[Method, ...] = get_args(Method)


class ForecastSpec(JobSection):
    """The calendar and the periods of a forecast. `coterie train --forecast HORIZON` writes this.

    >>> ForecastSpec(horizon=7, time="day", test_from="2024-05-01", validation=7, context=28).unit
    'day'
    """

    horizon: Steps
    """The number of time steps to forecast."""
    time: Name
    """The column with the dates."""
    series: list[Name] = Field(default_factory=list)
    """The columns that tell the series apart. All other input columns must be known in advance."""
    every: Steps = 1
    """The length of a time step, in `unit`."""
    unit: Literal["second", "minute", "hour", "day", "month", "month_end"] = "day"
    """The unit of `every`. With `month_end`, each date is the last day of its month, or up
    to four days before it."""
    weekdays: Annotated[list[Annotated[int, Field(ge=0, le=6)]], Field(min_length=1)] | None = None
    """The days that have time steps, where Monday is 0. By default, all days have them."""
    hours: Annotated[list[Annotated[int, Field(ge=0, le=23)]], Field(min_length=1)] | None = None
    """The hours that have time steps. By default, all hours have them."""
    business_day: Literal["next", "previous"] | None = None
    """The business day that replaces a monthly date on a weekend. By default, the rows that a
    forecast reads decide this."""
    gaps: Gaps | None = None
    """What a time step without a row means. With `zero`, every series continues to the table's
    last value. By default, such steps are unknown and cause a warning."""
    seasons: list[Steps] = Field(default=[1], min_length=1)
    """The lengths of the cycles, in time steps. The simple methods use the first."""
    context: Steps
    """The number of past time steps that the model reads."""
    test_from: Name
    """The first date of the test period, which gives the score and selects no weights."""
    validation: Steps
    """The number of time steps before `test_from` that are held out to select the best weights."""
    weights: dict[Method, Annotated[Number, Field(ge=0)]] | None = None
    """The weights of `last_value`, `drift`, `seasonal_naive` and `smoothing` in the simple
    forecast, which is combined with the model's. Without them, the model forecasts alone, in
    float32, and reads outliers as they are."""

    _serialize = omitted_if_none("business_day", "gaps", "weights")

    @model_validator(mode="after")
    def _check_weights(self) -> ForecastSpec:
        if self.weights is not None and not any(self.weights.values()):
            raise JobError("The `weights` of the forecast are all zero. Make one of them positive.")
        return self
