"""Writes the curves of runs to an image or a CSV file. Only images need matplotlib."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.config.installed import require_package
from coterie.errors import CoterieError, JobError
from coterie.monitor.plots.comparison import RunCurves, choose_curves, write_csv

if TYPE_CHECKING:
    from coterie.monitor.plots.figure import CurvesFigure

SUFFIXES = (".png", ".svg", ".pdf", ".csv")


def figure_of(runs: Sequence[RunCurves], wanted: Sequence[str]) -> CurvesFigure:
    """Draw the wanted curves, or the loss and the metrics if none are given."""
    names = choose_curves(runs, wanted)
    require_package("matplotlib", "plotting")
    from coterie.monitor.plots.figure import draw

    return draw(runs, names)


def check_suffix(out: Path) -> None:
    """Raise JobError if the file's format is not supported."""
    if out.suffix.lower() not in SUFFIXES:
        raise JobError(
            f"The output file must end in one of {', '.join(SUFFIXES)}, but it is {out}."
        )


def write_curves(runs: Sequence[RunCurves], wanted: Sequence[str], out: Path) -> None:
    """Write the wanted curves. By default an image has loss and metrics, and a CSV file has all."""
    check_suffix(out)
    names = choose_curves(runs, wanted or ["*"])
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        if out.suffix.lower() == ".csv":
            # Without a byte order mark, Excel assumes the system's code page.
            is_ascii = all(map(str.isascii, (*names, *(run.name for run in runs))))
            with out.open("w", newline="", encoding="utf-8" if is_ascii else "utf-8-sig") as file:
                write_csv(runs, names, file)
        else:
            figure_of(runs, wanted).savefig(out, dpi=130)
    except OSError as error:
        raise CoterieError(
            f"Cannot write {out}: {error.strerror or error}. Choose another path."
        ) from error
