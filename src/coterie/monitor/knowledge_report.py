"""Reports knowledge updates between separate tasks, as a graph and as text."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as xml

from coterie.errors import JobError
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.log.event_text import Event, format_number, number_of, text_of

GRAPHML_NAMESPACE = "http://graphml.graphdrawing.org/xmlns"
GRAPH_FILE = "graph.json"  # in the run folder
MAX_REASONS = 3  # A line names this many reasons for rejected updates.


@dataclass(frozen=True)
class TransferEdge:
    """All updates from one teacher to one student, and the measured affinity of their tasks.

    >>> TransferEdge("ann", "bob").after({"kind": "lesson_taken", "num_bytes": 9, "gain": 0.5}).gain
    0.5
    """

    teacher: str
    pupil: str
    taken: int = 0
    refused: int = 0
    weight: float = 0.0  # mean of the accepted updates
    gain: float = 0.0  # mean gain of held-out utility by accepted updates
    num_bytes: int = 0
    affinity: float | None = None  # The teacher on the student's data: 0 is chance, 1 is as good.
    affinity_error: float | None = None
    why: Mapping[str, int] = field(default_factory=dict)  # rejected updates by reason

    def after(self, event: Event) -> TransferEdge:
        """Return the edge after another update."""
        values = dict(vars(self))
        values["num_bytes"] += int(number_of(event, "num_bytes") or 0)
        if event["kind"] == "lesson_refused":
            reason = _refusal_kind(text_of(event, "reason"))
            refusals = {**self.why, reason: self.why.get(reason, 0) + 1}
            return TransferEdge(**{**values, "refused": self.refused + 1, "why": refusals})
        for name in ("weight", "gain"):
            values[name] += ((number_of(event, name) or 0.0) - values[name]) / (self.taken + 1)
        return TransferEdge(**{**values, "taken": self.taken + 1})


def _measured_affinities(event: Event) -> Iterator[tuple[str, float, float]]:
    """Yield each teacher that a student evaluated, with the affinity and its standard error."""
    student = text_of(event, "pupil")
    row = event.get("row")
    for teacher, affinity in row.items() if isinstance(row, Mapping) else ():
        if teacher != student and None not in affinity:  # None: the tasks cannot be compared
            yield str(teacher), float(affinity[0]), float(affinity[1])


_REFUSAL_KINDS = {
    "held-out utility would": "held-out utility would fall",
    "its teacher is trusted": "its teacher was trusted too little",
    "it is of step": "it was older than one received before",
}


def _refusal_kind(reason: str) -> str:
    """Remove the numbers from a reason, so that similar reasons are counted together.

    >>> _refusal_kind("held-out utility would change by -0.06 ± 0.004 over 256 samples")
    'held-out utility would fall'
    """
    for prefix, kind in _REFUSAL_KINDS.items():
        if reason.startswith(prefix):
            return kind
    return re.sub(r"\d[\d.,]*", "…", reason)


@dataclass
class TransferTally:
    """Builds the graph of a run event by event."""

    students: dict[str, None] = field(default_factory=dict)
    edges: dict[str, TransferEdge] = field(default_factory=dict)  # JSON needs text keys.
    groups: tuple[tuple[str, ...], ...] = ()

    def add(self, event: Event) -> None:
        match event.get("kind"):
            case "lesson_taken" | "lesson_refused":
                key = self._edge_key(text_of(event, "teacher"), text_of(event, "pupil"))
                self.edges[key] = self.edges[key].after(event)
            case "kinship":
                for teacher, value, error in _measured_affinities(event):
                    key = self._edge_key(teacher, text_of(event, "pupil"))
                    self.edges[key] = replace(self.edges[key], affinity=value, affinity_error=error)
            case "homes":
                self.students.update(dict.fromkeys(event.get("homes") or ()))
            case "groups":
                self.groups = tuple(tuple(map(str, group)) for group in event.get("groups") or ())

    def graph(self) -> TransferGraph:
        """Return the graph of the events so far."""
        return TransferGraph(tuple(self.students), tuple(self.edges.values()), self.groups)

    def _edge_key(self, teacher: str, student: str) -> str:
        key = f"{teacher}\n{student}"
        if key not in self.edges:
            self.edges[key] = TransferEdge(teacher, student)
            self.students.update(dict.fromkeys(sorted((teacher, student))))
        return key


@dataclass(frozen=True)
class TransferGraph:
    """The tasks of a run, the updates between them, and their final groups.

    >>> TransferGraph.of([{"kind": "lesson_taken", "teacher": "ann", "pupil": "bob"}]).students
    ('ann', 'bob')
    """

    students: tuple[str, ...]
    edges: tuple[TransferEdge, ...]
    groups: tuple[tuple[str, ...], ...] = ()

    @classmethod
    def of(cls, events: Iterable[Event]) -> TransferGraph:
        """Build the graph from a run's events."""
        tally = TransferTally()
        for event in events:
            tally.add(event)
        return tally.graph()

    def group_of(self, student: str) -> int | None:
        """Return the index of a student's group, or None if it has none."""
        return next((n for n, group in enumerate(self.groups) if student in group), None)

    def as_dict(self) -> dict[str, Any]:
        """Return the graph as JSON data."""
        return {
            "pupils": list(self.students),
            "groups": [list(group) for group in self.groups],
            "edges": [asdict(edge) for edge in self.edges],
        }

    def lines(self) -> list[str]:
        """Describe the groups and the edges."""
        groups = [" and ".join(group) for group in self.groups if len(group) > 1]
        edge_texts = [_edge_text(edge) for edge in self.edges] or [
            "There are no knowledge updates yet."
        ]
        return [*([f"Tasks that share: {'; '.join(groups)}."] if groups else ()), *edge_texts]

    def matrices(self) -> dict[str, Any]:
        """Return the teacher-by-student matrix of affinities, or else of accepted updates."""
        measured = {(e.teacher, e.pupil): e for e in self.edges if e.affinity is not None}
        values = {pair: edge.affinity for pair, edge in measured.items()}
        errors = {pair: edge.affinity_error for pair, edge in measured.items()}
        if not measured:
            values = {(e.teacher, e.pupil): float(e.taken) for e in self.edges if e.taken}
            errors = dict.fromkeys(values, 0.0)
        return {
            "measure": "affinity" if measured else "accepted updates",
            "names": list(self.students),
            "help_MM": [[values.get((a, b)) for b in self.students] for a in self.students],
            "error_MM": [[errors.get((a, b)) for b in self.students] for a in self.students],
        }

    def save(self, path: Path) -> Path:
        """Write a .json or .graphml file, and raise JobError for any other suffix."""
        writers = {".json": self._json, ".graphml": self._graphml}
        if path.suffix not in writers:
            raise JobError(
                f"The graph's file name must end in {', '.join(writers)} or .png, but it is "
                f"{path.name!r}."
            )
        try:
            path.write_text(writers[path.suffix](), encoding="utf-8")
        except OSError as error:
            raise JobError(
                f"Cannot write {path}: {error.strerror}. Choose another path."
            ) from error
        return path

    def _json(self) -> str:
        return json.dumps(self.as_dict(), indent=1) + "\n"

    def _graphml(self) -> str:
        root = xml.Element("graphml", xmlns=GRAPHML_NAMESPACE)
        numbers = {"taken": "int", "refused": "int", "num_bytes": "int"}
        measures = dict.fromkeys(("weight", "gain", "affinity", "affinity_error"), "double")
        keys = {"group": "int", **numbers, **measures}
        for key, kind in keys.items():
            element = "node" if key == "group" else "edge"
            attributes = {"id": key, "for": element, "attr.name": key, "attr.type": kind}
            xml.SubElement(root, "key", attributes)
        graph = xml.SubElement(root, "graph", id="lessons", edgedefault="directed")
        for name in self.students:
            node = xml.SubElement(graph, "node", id=name)
            if (group := self.group_of(name)) is not None:
                xml.SubElement(node, "data", key="group").text = str(group)
        for each in self.edges:
            edge = xml.SubElement(graph, "edge", source=each.teacher, target=each.pupil)
            for key in (*numbers, *measures):
                if (value := getattr(each, key)) is not None:
                    xml.SubElement(edge, "data", key=key).text = repr(value)
        xml.indent(root)
        return xml.tostring(root, encoding="unicode", xml_declaration=True) + "\n"


def save_graph(run_folder: Path) -> Path:
    """Write the graph of a run to its folder."""
    path = run_folder / GRAPH_FILE
    if path.is_symlink():  # Do not write through a link into someone else's file.
        path.unlink()
    return TransferGraph.of(StoredEvents(run_folder / "events.jsonl")).save(path)


def describe_knowledge(events: Iterable[Event]) -> Iterator[str]:
    """Describe each knowledge update and each move of a task, and then each pair of tasks.

    >>> taken = {"kind": "lesson_taken", "teacher": "ann", "pupil": "bob", "currency": "labels",
    ...          "num_steps": 40, "num_bytes": 370, "gain": 0.02, "gain_error": 0.01}
    >>> print(*describe_knowledge([taken]), sep="\\n")
    bob accepted labels from ann at step 40: held-out utility +0.02 ± 0.01, 370 bytes.
    bob accepted 1 and rejected 0 updates from ann, with a mean gain of +0.02.
    """
    compared: set[frozenset[str]] = set()
    for event in events:
        if event.get("kind") == "kinship":
            student = text_of(event, "pupil")
            compared |= {frozenset((student, name)) for name, *_ in _measured_affinities(event)}
            if event.get("row") or not event.get("compares_models"):
                yield _affinity_text(event)
        elif event.get("kind") == "groups":
            yield from _group_texts(event, compared)
        elif describe := _EVENT_TEXTS.get(str(event.get("kind"))):
            yield describe(event)
    for edge in TransferGraph.of(events).edges:
        yield _edge_text(edge)


def update_text(event: Event) -> str:
    """Describe why one update was accepted or rejected.

    >>> update_text({"kind": "lesson_refused", "pupil": "bob", "teacher": "eve", "num_steps": 40,
    ...               "currency": "labels", "reason": "held-out utility would fall"})
    'bob rejected labels from eve at step 40: held-out utility would fall.'
    """
    verb = "accepted" if event["kind"] == "lesson_taken" else "rejected"
    text = f"{text_of(event, 'pupil')} {verb} {text_of(event, 'currency')} from "
    text += f"{text_of(event, 'teacher')} at step {format_number(number_of(event, 'num_steps'))}"
    if verb == "rejected":
        return f"{text}: {text_of(event, 'reason').rstrip('.')}."
    gain, error = (number_of(event, key) or 0.0 for key in ("gain", "gain_error"))
    num_bytes = format_number(number_of(event, "num_bytes"))
    if not (gain or error):  # as for every update that is accepted without a test
        return f"{text}: {num_bytes} bytes."
    return f"{text}: held-out utility {gain:+.3g} ± {error:.2g}, {num_bytes} bytes."


def _edge_text(edge: TransferEdge) -> str:
    text = f"{edge.pupil} accepted {edge.taken} and rejected {edge.refused} updates from "
    text += edge.teacher
    if edge.affinity is not None:
        text += f", affinity {edge.affinity:.2f} ± {edge.affinity_error:.2f}"
    if edge.gain:
        text += f", with a mean gain of {edge.gain:+.3g}"
    refusals = sorted(edge.why.items(), key=lambda item: -item[1])[:MAX_REASONS]
    reasons = "; ".join(f"{reason} ({num}×)" for reason, num in refusals)
    return f"{text}{f'; rejected because: {reasons}' if reasons else ''}."


def _handover_text(event: Event) -> str:
    num_repeated = int(number_of(event, "steps_again") or 0)
    text = f"{text_of(event, 'pupil')} continued on {text_of(event, 'to')} from step "
    text += f"{format_number(number_of(event, 'from_steps'))}, its last saved state"
    return f"{text}{f'; {num_repeated} steps were repeated' if num_repeated else ''}."


def _group_texts(event: Event, compared: set[frozenset[str]]) -> Iterator[str]:
    """Describe each group, and call it related only if pairs of its tasks were compared."""
    groups = [group for group in event.get("groups") or () if len(group) > 1]
    if not groups:
        yield (
            "No tasks were found to help each other."
            if compared
            else "No tasks were compared, and none share."
        )
    for group in groups:
        names = " and ".join(map(str, group))
        if event.get("by"):
            yield f"Tasks that share as the job says, without being compared: {names}."
        elif not any(pair.issubset(group) for pair in compared):
            yield f"Tasks that share without being compared: {names}."
        elif group in event.get("model_groups", ()):
            yield f"Related tasks, which average their whole models: {names}."
        else:
            yield f"Related tasks, by measured affinity: {names}."


def _affinity_text(event: Event) -> str:
    affinities = [
        f"{name} {value:.2f} ± {error:.2f}" for name, value, error in _measured_affinities(event)
    ]
    heading = (
        f"Affinity to {text_of(event, 'pupil')}, measured with other tasks' models on its samples"
    )
    values = ", ".join(affinities) or "none comparable"
    scale = "0 is an untrained model, 1 is as good as its own model"
    if event.get("is_of_models"):
        scale = "the correlation with its own model's predictions"
    text = f"{heading} ({scale}): {values}."
    if gain := event.get("gain"):
        text += f" The estimated gain over training alone is {gain[0]:+.2f} ± {gain[1]:.2f}."
    return text


_EVENT_TEXTS: Mapping[str, Callable[[Event], str]] = {
    "lesson_taken": update_text,
    "lesson_refused": update_text,
    "homes": lambda e: f"Because {text_of(e, 'cause')}: {text_of(e, 'text')}.",
    "rehomed": _handover_text,
    "board_failed": lambda e: (
        f"{text_of(e, 'pupil')} could not reach the store of updates at step "
        f"{format_number(number_of(e, 'num_steps'))}, and continued alone: {text_of(e, 'reason')}."
    ),
}
