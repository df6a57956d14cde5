"""What follows from each difference between a queued job and a direct run."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from coterie.cluster.workspaces import messages
from coterie.cluster.workspaces.home import HomeWorkspace
from coterie.cluster.workspaces.verdict import BLINDNESS, NOTES, RULES, Circumstances, decide
from tests.support.started_job import Started, project, read, submit, write  # noqa: F401


def verdict_on(*kinds, **circumstances):
    return decide({kind: {"laptop": ["a"]} for kind in kinds}, Circumstances(**circumstances))


@pytest.mark.parametrize("kind", RULES)
def test_a_difference_that_can_affect_the_result_is_repaired_once_or_rejected(kind):
    repair = RULES[kind].repair
    assert verdict_on(kind).outcome == ("repeat" if repair else "rejected")
    assert verdict_on(kind, tried=[repair]).outcome == "rejected"
    assert verdict_on(kind, may_start_anew=False).outcome == "rejected"
    assert (verdict_on(kind, may_go_home=False).outcome == "repeat") == (repair == "alone")
    assert (verdict_on(kind, has_declared_inputs=True).outcome == "done") == (kind in BLINDNESS)


def test_declared_inputs_need_no_note_about_what_was_not_observed():
    assert not verdict_on(*BLINDNESS, has_declared_inputs=True).text


def test_harmless_differences_leave_a_job_done():
    assert verdict_on(*NOTES).outcome == "done"


def test_several_problems_get_the_remedy_of_the_one_that_cannot_be_repaired():
    verdict = verdict_on("lacked", "stray")
    assert verdict.outcome == "rejected"
    assert "It has looked for a" in verdict.text
    assert [kind for kind in RULES if RULES[kind].remedy in verdict.text] == ["stray"]


@pytest.mark.slow
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    ("inputs", "is_updated", "outcome"),
    [
        ([], False, "repeat"),
        (["."], False, "repeat"),
        (["train.py"], True, "repeat"),
        (["train.py"], False, "done"),
    ],
)
def test_a_job_replaces_another_job_s_file_only_if_it_cannot_have_read_it(
    inputs, is_updated, outcome
):
    first, second = (Started(submit(inputs=inputs)) for _ in range(2))
    write(first.folder, {"scores.json": "first"})
    write(second.enter(), {"scores.json": "second"})
    second.report(updated=[second.name("scores.json")] * is_updated)
    first.end()
    second.end()
    assert second.outcome == outcome
    assert read(Path()) == {"scores.json": "second" if outcome == "done" else "first"}


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    ("is_writer", "has_trained", "was_guarded", "is_void"),
    [
        (True, False, False, True),
        (False, True, False, True),
        (False, False, False, False),
        (True, True, True, False),
    ],
)
def test_a_script_starts_anew_only_if_a_machine_has_worked_without_what_it_missed(
    is_writer, has_trained, was_guarded, is_void
):
    write(Path(), {"labels.csv": "1"})
    frozen = submit(inputs=["train.py"])
    frozen = replace(frozen, plan=frozen.plan.model_copy(update={"kind": "script"}))
    job = Started(frozen)
    job.host.has_trained = lambda machine: has_trained
    job.enter()
    job.report(absent=[job.name("labels.csv")])
    assert job.host.visitors["v"].is_dismissed
    status = {"phase": "left", "is_writer": is_writer, "was_guarded": was_guarded}
    job.request(messages.STATUS, messages.Status(visit="v", number=2, **status).encode())
    assert job.home.state.is_void == is_void
    assert bool(job.home.state.differences) == is_void
    assert "labels.csv" in job.home.state.obstacle


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(("name", "outcome"), [("data/new.pt", "repeat"), ("best.pt", "done")])
def test_a_file_that_a_run_has_kept_out_of_linked_data_sends_the_job_home(name, outcome):
    write(Path(), {"../data/a": "1"})
    Path("data").symlink_to("../data")
    job = Started(submit())
    write(job.home.run / "script-files/set-aside/laptop", {name: "1"})
    job.end()
    assert job.outcome == outcome


@pytest.mark.usefixtures("project")
def test_the_differences_that_0_23_has_stored_get_a_verdict():
    job = Started(submit())
    path = job.home.path.with_suffix(".json")
    differences = {"newer_data": {"": ["a"]}, "newer_code": {"": ["b"]}, "pipe": {"": ["c"]}}
    stored = json.loads(path.read_text()) | {"notes": ["A note."], "lost": ["job-1"]}
    for more, outcome in (({}, "done"), ({"service": {"laptop": ["docker.sock"]}}, "repeat")):
        path.write_text(json.dumps(stored | {"differences": differences | more}))
        state = HomeWorkspace(job.plan, job.home.run, job.home.kept).state
        assert state.differences["newer"] == {"": ["a", "b"]}
        assert decide(state.differences, Circumstances()).outcome == outcome
