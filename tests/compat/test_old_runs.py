"""Runs and files of version 1 still open: commands, job files, weights, strategies."""

from __future__ import annotations

import json
import re
from pathlib import Path
from xml.etree import ElementTree

import pytest
from safetensors.torch import load_file

from coterie import load_job, parse
from coterie.migrations.events import migrate_events
from coterie.rounds.coordinator.state.run_report import decision_from_event
from coterie.world import Device, Link, Option, World

RUNS = ["digits/runs/digits", "loop/runs/train", "drill/runs/drill", "scripts/runs/scripts"]
DIGITS = "chain(Every(10), ErrorFeedback(Int8()), Reduce(), Outer(0.7, 0.5, nesterov=True))"
PLANNED = "chain(Every(8), ErrorFeedback(Int8()), Reduce(), Outer(0.7, 0.9, nesterov=True))"

# What people read: facts that a text has to hold, whatever the words around them.
PRINTED = {
    "explain digits/runs/digits": [re.escape(DIGITS), r"agent-0 32\b", r"131,308\b"],
    "explain loop/runs/train": [r"chain\(Reduce\(\)\)", r"agent-0 64\b"],
    "explain drill/runs/drill": [r"chain\(Every\(8\), Reduce\(\), Outer\(1\.0\)\)", r"agent-2 128"],
    "explain scripts/runs/scripts": [r"\bann\b.*\bcid\b", r"0\.00323", r"2,440"],
    "audit digits/runs/digits": [r"\b640\b"],
    "graph scripts/runs/scripts": [r"\bann\b.*\b3\b.*\bcid\b", r"0\.0246"],
    "top --once digits/runs/digits": [r"agent-0 .*\b32\b", r"\b0\.4846\b"],
    "top --once scripts/runs/scripts": [r"cid .*agent-1 .*\b60\b", r"\b0\.2132\b"],
    "logs drill/runs/drill": [r"kill -9.*agent-2|agent-2.*kill -9", r"accuracy 0\.8115"],
    "logs loop/runs/train": [r"epoch 2\b"],
    "plan files/job.yaml --cluster files/cluster.yaml": [re.escape(PLANNED), r"\bdesktop\b"],
    "place files/requests.yaml": [r"\bcloud\b.*\b97\b"],
}


@pytest.mark.parametrize("words", PRINTED)
def test_commands_print(old, coterie, words):
    printed = coterie(*words.split())
    assert [fact for fact in PRINTED[words] if not re.search(fact, printed)] == []


def test_explain(old, coterie):
    decision = coterie("explain", "digits/runs/digits", "--json")["decisions"][0]
    assert decision["chosen"]["strategy"] == DIGITS
    assert decision["chosen"]["shares"] == {"agent-0": 32, "agent-1": 32}
    assert [each["name"] for each in decision["inputs"]["devices"]] == ["agent-0", "agent-1"]
    assert len(decision["rejected"]) == 10
    last = coterie("explain", "drill/runs/drill", "--json")["decisions"][-1]
    assert last["outcome"]["achieved_round_s"] > 0


@pytest.mark.parametrize(("run", "num_epochs"), [(RUNS[0], 3), (RUNS[1], 3), (RUNS[2], 976)])
def test_audit(old, coterie, run, num_epochs):
    told = coterie("audit", run, "--json")
    assert told["exact"]
    assert [epoch["num_train"] for epoch in told["epochs"]] == [640] * num_epochs


def test_graph(old, coterie):
    told = coterie("graph", "scripts/runs/scripts", "--out", "who.graphml", "--json")
    taken = {(edge["teacher"], edge["pupil"]): edge["taken"] for edge in told["edges"]}
    assert taken["cid", "ann"] == 3
    nodes = ElementTree.parse("who.graphml").iterfind(".//{*}node")
    assert {node.get("id") for node in nodes} == {"ann", "bob", "cid"}


def test_top(old, coterie):
    seen = coterie("top", "digits/runs/digits", "--json")
    assert seen["metrics"]["accuracy"] == pytest.approx(0.4846, abs=1e-4)
    assert {name: agent["share"] for name, agent in seen["agents"].items()} == {
        "agent-0": 32,
        "agent-1": 32,
    }


def test_logs(old, coterie):
    assert len(coterie("logs", "loop/runs/train", "--json")["events"]) >= 20


def test_plan_and_place(old, coterie):
    planned = coterie("plan", "files/job.yaml", "--cluster", "files/cluster.yaml", "--json")
    assert planned["decision"]["chosen"]["strategy"] == PLANNED
    placed = coterie("place", "files/requests.yaml", "--json")
    assert placed["places"]["cloud"]["part"] == pytest.approx(0.97, abs=0.01)


def test_job_files(old):
    assert load_job("files/job.yaml").name == "digits"
    assert load_job("files/multi.yaml").name == "several"
    assert load_job("files/separate.yaml").name == "alphabets"
    for file in (*Path().glob("*/job.yaml"), *Path().glob("*/runs/*/job.yaml")):
        load_job(file)


def test_weights_load_in_plain_pytorch(old, monkeypatch):
    monkeypatch.syspath_prepend("digits")
    from tiny_task import accuracy, model, test_set

    net, (inputs, targets) = model(), test_set()[:]
    scores = {}
    for file in sorted(Path().glob("*/runs/*/checkpoints/*/**/model.safetensors")):
        net.load_state_dict(load_file(file))
        scores[file.parts[0]] = accuracy(net(inputs), targets)
    assert scores.keys() == {"digits", "drill", "loop", "scripts"}
    assert scores["digits"] == pytest.approx(0.4846, abs=1e-4)


def test_strategies_in_logs_are_read_and_written_alike(old):
    texts = {text for run in RUNS for event in events(run) for text in strategies(event)}
    assert len(texts) > 10
    changed = [text for text in texts if parse(repr(parse(text))) != parse(text)]
    assert changed == []


def test_stored_strategies_equal_those_of_new_decisions(old):
    """So that a resumed run compares its plan and its estimates with new candidates."""
    stored = next(event for event in events(RUNS[0]) if event["kind"] == "decision")
    stored["chosen"]["strategy"] = "chain(Reduce(road='star', quorum=2))"
    estimate = {"kind": "[Reduce(road='star')]", "factor": 1.0, "doubt": 0.1, "num_reports": 3}
    stored["world"]["learned"] = [estimate]
    decision = decision_from_event(next(migrate_events([stored])))
    assert decision.chosen.strategy == repr(parse("parameter-server(2)"))
    assert decision.world.learned[0].kind == str([parse("parameter-server").exchange])


def test_decisions_in_logs_are_read_as_the_public_classes(old):
    """`World(...)`, `Device(...)`, `Link(...)` and `Option(...)` take the fields as stored."""
    for run in RUNS[:3]:
        for event in events(run):
            if event["kind"] == "decision":
                stored = event["world"]
                devices = tuple(Device(**device) for device in stored["devices"])
                links = tuple(Link(**link) for link in stored["links"])
                assert World(**{**stored, "devices": devices, "links": links}).batch > 0
                for option in (event["chosen"], *event["rejected"]):
                    speeds = {key: option.pop(key) for key in ("throughput_per_s", "goodput_per_s")}
                    read = Option(**option)
                    assert {key: getattr(read, key) for key in speeds} == pytest.approx(speeds)


def events(run):
    return map(json.loads, Path(run, "events.jsonl").read_text().splitlines())


def strategies(value):
    """All strategies in an event, at any depth."""
    if isinstance(value, dict):
        if value.get("strategy", "auto") != "auto":
            yield value["strategy"]
        value = list(value.values())
    if isinstance(value, list):
        for inner in value:
            yield from strategies(inner)
