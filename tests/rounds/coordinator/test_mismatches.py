"""A machine with other data, frozen weights or libraries never trains."""

import pytest

from coterie.cluster.transport.control import messages
from coterie.runs.contents import Content
from coterie.runs.signature import Signature


def reports(number):
    content = Content(digest=str(number))
    return {
        "`labels`": {"data_contents": {"`labels`": content}},
        "2 tensors": {"frozen_contents": {"2 tensors": content}},
        "base.weight": {"signature": Signature(unstored_weights={"base.weight": (number, 3, 0)})},
        "vocab.txt": {"signature": Signature(processor_files={"vocab.txt": str(number)})},
        "`pip install peft==0.1.0` on b": {"libraries": {"peft": f"0.{number}.0"}},
    }


def join(h, name, fields):
    h.send_hello(name)
    h.send(name, h.task_ready().model_copy(update=fields))


def invited(harness, num_agents=2):
    h = harness(num_agents)
    agents = h.run.job.agents.model_copy(update={"invited": True})
    h.run.job = h.run.job.model_copy(update={"agents": agents})
    h.run.own_agents = ("a",)
    return h


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("words", reports(1))
def test_an_invited_machine_that_differs_is_left_out(harness, words, order):
    h = invited(harness)
    for name in order:
        join(h, name, reports(1 + (name == "b"))[words])
    assert h.run.membership.members.keys() == {"a"}
    assert words in h.messages_of(messages.Stop, to="b")[0].reason
    assert [each["member"] for each in h.events_of("agent", state="refused")] == ["b"]
    assert not h.run.failure
    join(h, "b", reports(1)[words])
    assert h.run.membership.members["b"].ready


@pytest.mark.parametrize("words", reports(1))
def test_a_run_that_needs_such_a_machine_stops(harness, words):
    h = harness(2)
    join(h, "a", reports(1)[words])
    join(h, "b", reports(2)[words])
    assert words in h.run.failure
    assert not h.messages_of(messages.Block)


def test_the_owner_decides_among_machines_that_came_first(harness):
    h = invited(harness, 4)
    for name, fields in (("b", reports(2)["`labels`"]), ("c", {}), ("a", reports(1)["`labels`"])):
        join(h, name, fields)
    assert h.run.membership.members.keys() == {"a", "c"}  # c receives its samples.
    join(h, "d", reports(2)["`labels`"])
    assert "d" not in h.run.membership.members


def test_a_patch_release_and_rounding_are_accepted(harness):
    h = harness(2)
    for name, number in (("a", 0), ("b", 1)):
        signature = Signature(unstored_weights={"base.weight": (1 + 1e-6 * number, 3, 0)})
        join(h, name, {"libraries": {"peft": f"0.1.{number}"}, "signature": signature})
    assert not h.run.failure
    assert not h.events_of("warning")


def test_agents_of_one_machine_need_the_same_unstored_tensors(harness):
    h = harness(2)
    h.run.own_agents = ("a", "b")
    for number, name in enumerate("ab"):
        join(h, name, reports(number)["base.weight"])
    assert h.run.failure.startswith("The values of base.weight differ between b and a")
