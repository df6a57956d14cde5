"""Writes curves of runs to a picture or a table; only pictures need matplotlib."""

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
    """The figure of the wanted curves, or else of loss and scores."""
    names = choose_curves(runs, wanted)
    require_package("matplotlib", "a picture of curves")
    from coterie.monitor.plots.figure import draw

    return draw(runs, names)


def check_suffix(out: Path) -> None:
    """Raise JobError for a kind of file that cannot be written."""
    if out.suffix.lower() not in SUFFIXES:
        raise JobError(
            f"expected a file that ends in one of {', '.join(SUFFIXES)}, found {out}; rename it"
        )


def write_curves(runs: Sequence[RunCurves], wanted: Sequence[str], out: Path) -> None:
    """Write the wanted curves; by default a picture has loss and scores, and a table all."""
    check_suffix(out)
    names = choose_curves(runs, wanted or ["*"])
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        if out.suffix.lower() == ".csv":
            with out.open("w", newline="", encoding="utf-8") as file:
                write_csv(runs, names, file)
        else:
            figure_of(runs, wanted).savefig(out, dpi=130)
    except OSError as error:
        raise CoterieError(
            f"expected to write {out}, found: {error.strerror or error}; name another place"
        ) from error
