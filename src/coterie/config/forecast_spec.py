"""The `task.forecast` section, which turns the rows of a table into time series."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from coterie.config.column_spec import Name
from coterie.config.fields import JobSection

Steps = Annotated[int, Field(strict=True, ge=1)]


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
    """The unit of `every`. With `month_end`, each date is the last day of its month."""
    weekdays: Annotated[list[Annotated[int, Field(ge=0, le=6)]], Field(min_length=1)] | None = None
    """The days that have time steps, where Monday is 0. By default, all days have them."""
    hours: Annotated[list[Annotated[int, Field(ge=0, le=23)]], Field(min_length=1)] | None = None
    """The hours that have time steps. By default, all hours have them."""
    seasons: list[Steps] = Field(default=[1], min_length=1)
    """The lengths of the cycles, in time steps. The seasonal naive baseline repeats the first."""
    context: Steps
    """The number of past time steps that the model reads."""
    test_from: Name
    """The first date of the test period, which gives the score and selects nothing."""
    validation: Steps
    """The number of time steps before `test_from` that are held out to select the best weights."""
