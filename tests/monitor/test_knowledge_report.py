"""The graph and the text of knowledge updates."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as xml

import pytest

from coterie.errors import JobError
from coterie.monitor.knowledge_report import TransferGraph, describe_knowledge, save_graph


def taken(teacher: str, pupil: str, **about: Any) -> dict[str, Any]:
    graph = {"kind": "lesson_taken", "teacher": teacher, "pupil": pupil, "currency": "labels"}
    return {**graph, "num_steps": 40, "num_bytes": 100, "gain": 0.5, "weight": 1.0, **about}


def refused(teacher: str, pupil: str, reason: str) -> dict[str, Any]:
    return {**taken(teacher, pupil), "kind": "lesson_refused", "reason": reason}


EVENTS = [
    {"kind": "homes", "homes": {"ann": "pi", "bob": "pi", "eve": "pc"}, "cause": "pi is here",
     "text": "ann and bob on pi; eve on pc"},
    taken("ann", "bob"),
    taken("ann", "bob", gain=0.1, weight=0.5),
    refused("eve", "bob", "held-out utility would change by -1 ± 0.1 over 9 samples"),
    refused("eve", "bob", "held-out utility would change by -2 ± 0.1 over 9 samples"),
    {"kind": "groups", "groups": [["ann", "bob"]]},
    {"kind": "rehomed", "pupil": "eve", "to": "pi", "from_steps": 80, "steps_again": 3},
    {"kind": "board_failed", "pupil": "ann", "num_steps": 90, "reason": "it is away"},
]  # fmt: skip


def test_updates_from_one_teacher_to_one_student_are_an_edge() -> None:
    graph = TransferGraph.of(EVENTS)
    edges = {(edge.teacher, edge.pupil): edge for edge in graph.edges}
    good, bad = edges["ann", "bob"], edges["eve", "bob"]
    assert (good.taken, good.refused, good.num_bytes) == (2, 0, 200)
    assert (good.gain, good.weight) == pytest.approx((0.3, 0.75))
    assert (bad.taken, bad.refused, dict(bad.why)) == (0, 2, {"held-out utility would fall": 2})
    assert (graph.students, graph.groups) == (("ann", "bob", "eve"), (("ann", "bob"),))


def test_each_event_is_a_line() -> None:
    words = list(describe_knowledge(EVENTS))
    assert words[0] == "Because pi is here: ann and bob on pi; eve on pc."
    assert sum(line.startswith("bob accepted labels from ann") for line in words) == 2
    assert sum(line.startswith("bob rejected labels from eve") for line in words) == 2
    assert any("eve continued on pi from step 80" in line and "3 steps" in line for line in words)
    assert (
        "ann could not reach the store of updates at step 90, and continued alone: it is away."
        in words
    )
    assert all(line.endswith(".") for line in words)


AFFINITIES = {"kind": "kinship", "pupil": "bob", "row": {"bob": [1, 0.1], "eve": [-0.5, 0.25]}}


def test_measured_affinities_are_in_the_graph_and_the_text(tmp_path: Path) -> None:
    graph = TransferGraph.of([EVENTS[0], AFFINITIES, *EVENTS[1:]])
    edges = {(edge.teacher, edge.pupil): edge for edge in graph.edges}
    assert edges.keys() == {("ann", "bob"), ("eve", "bob")}
    found = edges["eve", "bob"]
    assert (found.affinity, found.affinity_error, found.refused) == (-0.5, 0.25, 2)
    assert edges["ann", "bob"].affinity is None  # its model may be of another shape
    assert graph.as_dict()["edges"][0]["affinity"] == -0.5
    assert graph.matrices()["help_MM"][2] == [None, -0.5, None]
    drawn = graph.save(tmp_path / "who.graphml").read_text()
    assert '<data key="affinity">-0.5</data>' in drawn
    assert any("eve, affinity -0.50 ± 0.25" in line for line in graph.lines())
    assert next(describe_knowledge([AFFINITIES])).endswith(
        "as good as its own model): eve -0.50 ± 0.25."
    )
    text = next(describe_knowledge([{**AFFINITIES, "gain": [0.3, 0.1]}]))
    assert text.endswith("gain over training alone is +0.30 ± 0.10.")


def test_groups_of_the_job_are_described_as_such() -> None:
    event = {"kind": "groups", "groups": [["ann", "bob"], ["eve"]], "by": "the job"}
    assert list(describe_knowledge([event])) == [
        "Tasks that share as the job says, without being compared: ann and bob."
    ]
    assert TransferGraph.of([event]).groups == (("ann", "bob"), ("eve",))


def test_tasks_are_called_related_only_after_a_comparison() -> None:
    groups = {"kind": "groups", "groups": [["ann", "bob"], ["cid", "dan"]]}
    rows = {"ann": {"bob": [0.5, 0.1]}, "cid": {}, "dan": {"cid": [None, None]}}
    events = [{"kind": "kinship", "pupil": name, "row": row} for name, row in rows.items()]
    lines = list(describe_knowledge([*events, groups]))
    assert "Related tasks, by measured affinity: ann and bob." in lines
    assert "Tasks that share without being compared: cid and dan." in lines
    assert "Related" not in TransferGraph.of([groups]).lines()[0]


def test_other_runs_have_no_lines() -> None:
    assert list(describe_knowledge([{"kind": "decision", "number": 1}, {"kind": "progress"}])) == []


def test_the_ending_of_the_name_sets_the_format(tmp_path: Path) -> None:
    graph = TransferGraph.of(EVENTS)
    read = json.loads(graph.save(tmp_path / "who.json").read_text())
    assert read["groups"] == [["ann", "bob"]]
    drawn = xml.parse(graph.save(tmp_path / "who.graphml")).getroot()[-1]
    tags = [element.tag.rpartition("}")[2] for element in drawn]
    assert (tags.count("node"), tags.count("edge")) == (3, 2)
    with pytest.raises(JobError, match="file name must end in"):
        graph.save(tmp_path / "who.txt")
    with pytest.raises(JobError, match="Cannot write"):
        graph.save(tmp_path / "nowhere" / "who.json")


def test_the_graph_is_written_to_the_run_folder(tmp_path: Path) -> None:
    lines = [{"seq": n, "time_s": 0.0, **event} for n, event in enumerate(EVENTS)]
    (tmp_path / "events.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert json.loads(save_graph(tmp_path).read_text())["pupils"] == ["ann", "bob", "eve"]


def test_a_matrix_has_an_entry_for_each_pair() -> None:
    graph = TransferGraph.of(EVENTS).matrices()
    assert graph["help_MM"] == [[None, 2.0, None], [None, None, None], [None, None, None]]
