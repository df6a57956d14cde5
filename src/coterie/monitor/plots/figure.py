"""Draws one row per curve, by step on the left and by time on the right."""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from contextlib import suppress

import numpy as np
from matplotlib import font_manager
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.text import Text
from matplotlib.ticker import EngFormatter, MaxNLocator

from coterie.errors import JobError
from coterie.monitor.curves import Point
from coterie.monitor.plots.comparison import RunCurves
from coterie.monitor.settings import compared, differing, setting_text, short_names
from coterie.runs.log.event_text import printable
from coterie.runs.log.shown_metrics import shown_name, shown_value

MAX_CURVES = 16
MAX_RUNS = 40
MAX_POINTS = 300  # A line with more points is averaged.
MAX_MARKED_POINTS = 30
MAX_LABEL_CHARS = 120
LOG_RATIO = 100  # A loss that spans this ratio gets a logarithmic axis.
LINE_STYLES = ("-", "--", ":", "-.")  # The style changes after all ten colours are used.


class CurvesFigure(Figure):
    """A figure that notebooks can display without pyplot."""

    def png(self) -> bytes:
        """Render the figure as PNG."""
        file = io.BytesIO()
        self.savefig(file, format="png")
        return file.getvalue()

    _repr_png_ = png


def draw(runs: Sequence[RunCurves], names: Sequence[str]) -> CurvesFigure:
    """Draw the named curves, and raise JobError if there are too many to be legible."""
    if len(names) > MAX_CURVES or len(runs) > MAX_RUNS:
        raise JobError(
            f"A plot can show at most {MAX_CURVES} curves of {MAX_RUNS} runs, but you chose "
            f"{len(names)} curves of {len(runs)} runs. Choose fewer, or write a .csv file."
        )
    height_inches = 0.6 + 2.1 * len(names) + 0.22 * len(runs)
    figure = CurvesFigure(figsize=(10, height_inches), layout="constrained")
    grid = figure.subplots(len(names), 2, sharex="col", sharey="row", squeeze=False)
    unit, unit_s = time_unit(max(run.end.elapsed_s for run in runs))
    styles = [f"C{number % 10}{LINE_STYLES[number // 10]}" for number in range(len(runs))]
    lines: list[Line2D] = [grid[0, 0].plot([], [], style)[0] for style in styles]
    for name, row in zip(names, grid, strict=True):
        for run, style in zip(runs, styles, strict=True):
            if points := run.points.get(name):
                shown = [point._replace(value=shown_value(name, point.value)) for point in points]
                _draw_curve(row, shown, unit_s, style)
        row[0].set_title(
            shown_name(name), loc="left", fontsize="medium", weight="bold", parse_math=False
        )
        low, high = row[0].dataLim.intervaly
        if name.endswith("loss") and 0 < LOG_RATIO * low < high:
            row[0].set_yscale("log")
    for axes in grid.flat:
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
        axes.set_xlim(left=0)
    grid[-1, 0].set_xlabel("step")
    grid[-1, 0].xaxis.set_major_locator(MaxNLocator(7, integer=True, steps=[1, 2, 5, 10]))
    grid[-1, 0].xaxis.set_major_formatter(EngFormatter(sep=""))
    grid[-1, 1].set_xlabel(f"{unit} of training")
    legend = figure.legend(lines, labels(runs), loc="outside upper left", frameon=False)
    for text in legend.get_texts():
        text.set_parse_math(False)
    texts = [text for text in figure.findobj(Text) if not text.get_text().isascii()]
    if fallbacks := _fallback_fonts("".join(text.get_text() for text in texts)):
        for text in texts:  # Such fonts often have no bold face.
            text.set(fontfamily=[*text.get_fontfamily(), *fallbacks], weight="normal")
    return figure


def _fallback_fonts(text: str) -> list[str]:
    """Return installed font families that have the characters which the default font lacks."""
    families = []
    default = font_manager.get_font(font_manager.findfont(font_manager.FontProperties()))
    missing = {ord(char) for char in text if char.isprintable()} - default.get_charmap().keys()
    # Matplotlib's own list of fonts is a cache, which lacks those that were installed later.
    for path in sorted(font_manager.findSystemFonts(), key=len) if missing else ():
        with suppress(OSError, RuntimeError, NotImplementedError):  # damaged, or only bitmaps
            font = font_manager.get_font(path)
            is_placeholder = "LastResort" in font.family_name.replace(" ", "")  # It has only boxes.
            if (found := missing & font.get_charmap().keys()) and not is_placeholder:
                if font.family_name not in font_manager.get_font_names():
                    font_manager.fontManager.addfont(path)
                families.append(font.family_name)
                missing -= found
        if not missing:
            break
    return families


def _draw_curve(row: Sequence[Axes], points: Sequence[Point], unit_s: float, style: str) -> None:
    """Draw a curve. Many points are averaged, and their range is drawn as a band."""
    size = math.ceil(len(points) / MAX_POINTS)
    parts = np.split(np.array(points), range(size, len(points), size))
    steps, seconds, values = np.array([part.mean(axis=0) for part in parts]).T
    marker = "." if len(points) <= MAX_MARKED_POINTS else ""
    for axes, places in zip(row, (steps, seconds / unit_s), strict=True):
        (line,) = axes.plot(places, values, style, marker=marker, linewidth=1.4)
        if size > 1:
            lows, highs = np.array([(part[:, 2].min(), part[:, 2].max()) for part in parts]).T
            axes.fill_between(places, lows, highs, color=line.get_color(), alpha=0.2, linewidth=0)


def time_unit(longest_s: float) -> tuple[str, float]:
    """Return the name and the length in seconds of the unit for a time axis.

    >>> time_unit(90), time_unit(900)
    (('seconds', 1), ('minutes', 60))
    """
    if longest_s < 300:
        return "seconds", 1
    return ("minutes", 60) if longest_s < 3 * 3600 else ("hours", 3600)


def labels(runs: Sequence[RunCurves]) -> list[str]:
    """Label each run with its name and the settings in which it differs from the others.

    >>> labels([RunCurves("a", {}, {"optimizer.with.lr": 0.1}), RunCurves("b", {}, {})])
    ['a   lr=0.1', 'b   lr=–']
    """
    names = short_names(differing([run.settings for run in runs]))
    texts = []
    for run in runs:
        values = compared(run.settings)
        pairs = (f"{name}={setting_text(key, values.get(key))}" for key, name in names.items())
        texts.append(printable("   ".join([run.name, *pairs])))
    return [t if len(t) <= MAX_LABEL_CHARS else f"{t[:MAX_LABEL_CHARS]}…" for t in texts]
