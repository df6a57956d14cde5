"""Names of agents are short, and safe in file names and on screens."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.errors import JoinError
from coterie.transport.control.agent_name import check_agent_name, to_agent_name

INVALID = [
    "",
    "hub",
    "coordinator",
    "lab/../../box",
    "..",
    ".hidden",
    "-x",
    "a b",
    "a\n",
    "ä",
    "x" * 65,
]


@pytest.mark.parametrize("name", [*INVALID, "x" * 5000, "lab\udcff", "a\x1b[31m"])
def test_names_that_no_agent_may_have(name):
    with pytest.raises(JoinError, match="with --name") as refused:
        check_agent_name(name)
    assert str(refused.value).isprintable()
    assert len(str(refused.value)) < 300


@given(st.text(), st.integers(1, 64))
def test_every_machine_has_a_name_for_its_agent(host, max_length):
    check_agent_name(to_agent_name(host, max_length))
