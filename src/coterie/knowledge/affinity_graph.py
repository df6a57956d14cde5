"""A graph of which students help each other, and the groups of related students in it.

Legend of shape suffixes: M students.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as xml

from coterie.config.installed import install_command
from coterie.errors import JobError

Matrix = tuple[tuple[float, ...], ...]
XMLNS = "http://graphml.graphdrawing.org/xmlns"
PALETTE = ("#4477aa", "#ee6677", "#228833", "#ccbb44", "#66ccee", "#aa3377", "#bbbbbb")
MIN_GAIN_ERRORS = 3.0  # more than the usual 2, because the same samples have chosen the group
MIN_CORRELATION = 0.3  # of the predictions of two models that may be averaged

TOO_LATE = (
    "Its related tasks were found after half of its training, so it continues alone. Train for "
    "longer, or use agents of similar speed."
)


@dataclass(frozen=True)
class AffinityGraph:
    """How much each student helps every other one. Harm is negative, and unknown values are NaN.

    Args:
        names: The names of the students.
        measure: The name of the measurement.
        help_MM: `help_MM[i][j]` is how much teacher i helps student j.
        error_MM: The standard errors of `help_MM`.

    Raises:
        JobError: If a name occurs twice, or a matrix has the wrong shape.

    >>> graph = AffinityGraph(("ann", "bob", "eve"), "cross loss",
    ...     ((1.0, 0.6, -2.0), (0.4, 1.0, -1.0), (-3.0, -2.0, 1.0)), ((0.1,) * 3,) * 3)
    >>> graph.groups()
    (('ann', 'bob'), ('eve',))
    >>> print(*graph.lines(), sep="\\n")
    2 groups by cross loss: ann, bob | eve
    ann helps bob: +0.6 ± 0.1
    bob helps ann: +0.4 ± 0.1
    bob hurts eve: -1 ± 0.1
    ann hurts eve: -2 ± 0.1
    eve hurts bob: -2 ± 0.1
    eve hurts ann: -3 ± 0.1
    """

    names: tuple[str, ...]
    measure: str
    help_MM: Matrix
    error_MM: Matrix

    def __post_init__(self) -> None:
        num = len(self.names)
        for matrix in (self.help_MM, self.error_MM):
            if len(matrix) != num or any(len(row) != num for row in matrix):
                raise JobError(
                    f"The matrices of an affinity graph must have {num} rows of {num} numbers."
                )
        if len(set(self.names)) != num:
            raise JobError("Two students have the same name. Rename one of them.")

    def groups(self, errors: float = 2.0) -> tuple[tuple[str, ...], ...]:
        """Cluster the students that help each other significantly.

        This uses average linkage. Two groups merge, strongest pair first, while the mean help
        between them in both directions is significantly above zero. Because zero means no help, the
        result can be a single group or only singletons, whereas cutting at the largest gap would
        always give two groups.

        Args:
            errors: The number of standard errors by which the mean help must exceed zero.

        Returns:
            The names in each group, with the largest group first.
        """
        groups = [[i] for i in range(len(self.names))]
        while len(groups) > 1:
            pairs = [(a, b) for a in range(len(groups)) for b in range(a)]
            best = max(pairs, key=lambda pair: self._mean_help(groups[pair[0]], groups[pair[1]])[0])
            mean, error = self._mean_help(groups[best[0]], groups[best[1]])
            if not mean > errors * error:
                break
            merged = sorted(groups[best[0]] + groups[best[1]])
            groups = [group for index, group in enumerate(groups) if index not in best] + [merged]
        ordered = sorted(groups, key=lambda group: (-len(group), group))
        return tuple(tuple(self.names[i] for i in group) for group in ordered)

    def kin(self, name: str, errors: float = 2.0) -> frozenset[str]:
        """Return the other students in a student's group, or raise JobError if it is unknown."""
        group = next((g for g in self.groups(errors) if name in g), None)
        if group is None:
            raise JobError(
                f"The graph has no student {name}. Its students are {', '.join(self.names)}."
            )
        return frozenset(group) - {name}

    def lines(self) -> Iterator[str]:
        """Yield a line with the groups, then one for each known pair, the most helpful first."""
        groups = self.groups()
        listed = " | ".join(", ".join(group) for group in groups)
        yield f"{len(groups)} group{'s' if len(groups) > 1 else ''} by {self.measure}: {listed}"
        indices = range(len(self.names))
        known = [
            (i, j) for i in indices for j in indices if i != j and math.isfinite(self.help_MM[i][j])
        ]
        for i, j in sorted(known, key=lambda pair: -self.help_MM[pair[0]][pair[1]]):
            value = self.help_MM[i][j]
            verb = "helps" if value > 0 else "hurts"
            yield (
                f"{self.names[i]} {verb} {self.names[j]}: {value:+.3g} ± {self.error_MM[i][j]:.2g}"
            )

    def to_json(self) -> str:
        """Return the graph as JSON, with null for unknown values."""
        data: dict[str, Any] = asdict(self)
        for key in ("help_MM", "error_MM"):
            data[key] = [
                [value if math.isfinite(value) else None for value in row] for row in data[key]
            ]
        return json.dumps({**data, "groups": self.groups()}, indent=1, allow_nan=False)

    @classmethod
    def from_json(cls, text: str) -> AffinityGraph:
        """Parse the output of `to_json`, and raise JobError for any other text."""
        try:
            data = json.loads(text)
            matrices = [
                tuple(
                    tuple(math.nan if value is None else float(value) for value in row)
                    for row in data[key]
                )
                for key in ("help_MM", "error_MM")
            ]
            names = tuple(str(name) for name in data["names"])
            return cls(names, str(data["measure"]), *matrices)
        except (ValueError, LookupError, TypeError) as error:
            raise JobError(
                f"The text is not an affinity graph from `to_json` ({error})."
            ) from error

    def to_graphml(self) -> str:
        """Return the graph as GraphML, which networkx, Gephi and yEd can read."""
        root = xml.Element("graphml", xmlns=XMLNS)
        for key, owner, kind in (("group", "node", "int"), ("help", "edge", "double")):
            attributes = {"id": key, "for": owner, "attr.name": key, "attr.type": kind}
            xml.SubElement(root, "key", attributes)
        graph_element = xml.SubElement(root, "graph", id=self.measure, edgedefault="directed")
        group_of = {name: index for index, group in enumerate(self.groups()) for name in group}
        for name in self.names:
            node = xml.SubElement(graph_element, "node", id=name)
            xml.SubElement(node, "data", key="group").text = str(group_of[name])
        for teacher, row in zip(self.names, self.help_MM, strict=True):
            for student, value in zip(self.names, row, strict=True):
                if teacher != student and math.isfinite(value):
                    edge = xml.SubElement(graph_element, "edge", source=teacher, target=student)
                    xml.SubElement(edge, "data", key="help").text = repr(value)
        xml.indent(root)
        return xml.tostring(root, encoding="unicode", xml_declaration=True)

    def save(self, path: Path | str) -> Path:
        """Write the graph to a file.

        Args:
            path: A path that ends in .json, .graphml or .png. A PNG needs matplotlib.

        Returns:
            The path.

        Raises:
            JobError: If the suffix is unknown, matplotlib is missing, or the file cannot be
                written.
        """
        path = Path(path)
        writers: Mapping[str, Callable[[], object]] = {
            ".json": lambda: path.write_text(self.to_json(), encoding="utf-8"),
            ".graphml": lambda: path.write_text(self.to_graphml(), encoding="utf-8"),
            ".png": lambda: _draw(self, path),
        }
        if path.suffix not in writers:
            raise JobError(
                f"Cannot save the graph as {path}. Use a name that ends in .json, .graphml or .png."
            )
        try:
            writers[path.suffix]()
        except OSError as error:
            raise JobError(f"Cannot write {path}: {error.strerror}.") from error
        return path

    def _mean_help(self, one: Sequence[int], other: Sequence[int]) -> tuple[float, float]:
        """Return the mean help between two groups in both directions, and its standard error."""
        pairs = [(i, j) for i in one for j in other] + [(j, i) for i in one for j in other]
        known = [(i, j) for i, j in pairs if math.isfinite(self.help_MM[i][j])]
        if not known:
            return -math.inf, 0.0
        mean = math.fsum(self.help_MM[i][j] for i, j in known) / len(known)
        error = math.sqrt(math.fsum(self.error_MM[i][j] ** 2 for i, j in known)) / len(known)
        return mean, error


def build_affinity_graph(
    measure: str, rows: Mapping[str, Mapping[str, tuple[float, float]]]
) -> AffinityGraph:
    """Build a graph from each student's measurements.

    Args:
        measure: The name of the measurement.
        rows: For each student, the value and standard error by teacher, as `cross_loss_row` returns
            them.

    Returns:
        The graph, with the students sorted by name and NaN for missing pairs.

    >>> rows = {"ann": {"bob": (0.5, 0.1)}, "bob": {"ann": (0.25, 0.1)}}
    >>> build_affinity_graph("gain", rows).help_MM
    ((nan, 0.25), (0.5, nan))
    """
    names = tuple(sorted(rows))
    unknown = (math.nan, math.nan)
    cells = [[rows[student].get(teacher, unknown) for student in names] for teacher in names]
    help_MM, error_MM = (
        tuple(tuple(cell[part] for cell in row) for row in cells) for part in (0, 1)
    )
    return AffinityGraph(names, measure, help_MM, error_MM)


def gaining_members(
    group: Sequence[str], gains: Mapping[str, tuple[float, float]]
) -> tuple[str, ...]:
    """Return the members that gain from sharing, or none unless the group gains significantly.

    `gains` has each student's gain over training alone, with its standard error. One student has
    too few samples for a significant result, so the group's evidence is pooled, and a member's own
    gain only has to exceed its error.

    >>> gaining_members("abc", {"a": (0.4, 0.1), "b": (0.4, 0.1), "c": (0.05, 0.1)})
    ('a', 'b')
    >>> gaining_members("abc", {"a": (0.2, 0.1), "b": (0.2, 0.1)})
    ()
    """
    known = {name: gains[name] for name in group if name in gains}
    total = sum(gain for gain, _ in known.values())
    if not total > MIN_GAIN_ERRORS * math.hypot(*(error for _, error in known.values())):
        return ()
    return tuple(name for name, (gain, error) in known.items() if gain > error)


def averaging_members(
    group: Sequence[str], gains: Mapping[str, tuple[float, float]]
) -> tuple[str, ...]:
    """Return the members that averaging does not clearly harm, or none unless the group gains.

    Any gain suffices, because the targets played no part in choosing the group. Gains
    count in units of their errors, because the tasks' losses may have different scales.

    >>> averaging_members("abc", {"a": (0.4, 0.1), "b": (0.2, 0.1), "c": (-0.3, 0.1)})
    ('a', 'b')
    >>> averaging_members("abc", {"a": (0.2, 0.1), "b": (0.0, 0.1), "c": (-0.3, 0.1)})
    ()
    """
    scores = {n: gains[n][0] / gains[n][1] for n in group if n in gains and gains[n][1]}
    if not sum(scores.values()) > 0:
        return ()
    return tuple(name for name, score in scores.items() if score > -2)


def _draw(graph: AffinityGraph, path: Path) -> None:
    try:
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure
    except ImportError:
        raise JobError(
            f"Drawing the graph needs matplotlib. Run {install_command('matplotlib')}, or save the "
            "graph as .graphml."
        ) from None
    figure = Figure(figsize=(6, 6), dpi=100)
    FigureCanvasAgg(figure)
    axes = figure.add_axes((0.0, 0.0, 1.0, 0.94))
    axes.set_axis_off()
    axes.set_aspect("equal")
    axes.set_xlim(-1.4, 1.4)
    axes.set_ylim(-1.4, 1.4)
    axes.set_title(f"teachers and the students they help, by {graph.measure}")
    order = [name for group in graph.groups() for name in group]
    angle_of = {name: 2 * math.pi * index / len(order) for index, name in enumerate(order)}
    position_of = {name: (math.cos(angle_of[name]), math.sin(angle_of[name])) for name in order}
    _draw_edges(graph, axes, position_of)
    for index, group in enumerate(graph.groups()):
        for name in group:
            x, y = position_of[name]
            axes.plot([x], [y], "o", color=PALETTE[index % len(PALETTE)], markersize=18, zorder=2)
            axes.annotate(name, (1.18 * x, 1.18 * y), ha="center", va="center", fontsize=9)
    figure.savefig(path, format="png")


def _draw_edges(
    graph: AffinityGraph, axes: Any, position_of: Mapping[str, tuple[float, float]]
) -> None:
    max_help = max(
        (help_value for row in graph.help_MM for help_value in row if math.isfinite(help_value)),
        default=0.0,
    )
    for teacher, row in zip(graph.names, graph.help_MM, strict=True):
        for student, value in zip(graph.names, row, strict=True):
            if teacher != student and math.isfinite(value) and value > 0:
                axes.annotate(
                    "",
                    xy=position_of[student],
                    xytext=position_of[teacher],
                    zorder=1,
                    arrowprops={
                        "arrowstyle": "->",
                        "alpha": 0.2 + 0.8 * value / max_help,
                        "linewidth": 0.5 + 2.5 * value / max_help,
                        "connectionstyle": "arc3,rad=0.1",
                        "shrinkA": 10,
                        "shrinkB": 10,
                    },
                )
