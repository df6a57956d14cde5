"""The options of `train` and `init` for a table or a folder of images."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import typer

from coterie.cli.output import Encoding
from coterie.launch.jobs.data_job import DataSettings, DateOrder, GapMeaning, Objective


@dataclass(frozen=True)
class DataOptions(DataSettings):
    """The options that apply only when a command is given data instead of a job file."""

    label: Annotated[
        str,
        typer.Option(
            metavar="COLUMN",
            help="The column to predict, of a table or of the table in a folder of images.",
        ),
    ] = ""
    ignore: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN", help="A column of a table to leave out. Can be repeated."),
    ] = None
    categorical: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN",
            help="A column to read as categories or text, not as numbers or dates. Can be "
            "repeated.",
        ),
    ] = None
    objective: Annotated[
        Objective | None,
        typer.Option(
            metavar="KIND",
            help="Whether to train a table for `classification` or `regression`. By default, text "
            "and a few distinct whole numbers are classes.",
        ),
    ] = None
    missing: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MARK",
            help="A further mark for a missing value in a table, such as `unknown` or `-999`. Can "
            "be repeated.",
        ),
    ] = None
    date_order: Annotated[
        DateOrder | None,
        typer.Option(
            metavar="ORDER",
            help="The order of day, month and year in a table's ambiguous dates: `dmy`, `mdy` or "
            "`ymd`.",
        ),
    ] = None
    encoding: Encoding = ""
    model: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="The Hub ID or folder of a text encoder or an image model to fine-tune, or your "
            "own `module:function` for images. Defaults to a small network.",
        ),
    ] = ""
    validation: Annotated[
        str,
        typer.Option(
            metavar="DATA",
            help="A table or a folder of images to evaluate on, instead of a part of the data.",
        ),
    ] = ""
    split_by_time: Annotated[
        str,
        typer.Option(
            metavar="COLUMN", help="Hold out the latest rows, by this column of dates or numbers."
        ),
    ] = ""
    split_by_group: Annotated[
        str,
        typer.Option(
            metavar="COLUMN",
            help="Hold out whole groups of rows, such as patients, that this column names.",
        ),
    ] = ""
    forecast: Annotated[
        int | None,
        typer.Option(
            metavar="HORIZON",
            min=1,
            help="Forecast the label this many time steps ahead, from its past values.",
        ),
    ] = None
    series: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN",
            help="A column that tells the series of a forecast apart. Can be repeated.",
        ),
    ] = None
    known: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN",
            help="An input of a forecast that is known in advance, such as a planned price. Can "
            "be repeated.",
        ),
    ] = None
    gaps: Annotated[
        GapMeaning | None,
        typer.Option(
            metavar="MEANING",
            help="Whether a date without a row means `zero` or `unknown` in a forecast.",
        ),
    ] = None
