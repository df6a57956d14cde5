from __future__ import annotations

from typing import Any

import pytest

pytestmark = pytest.mark.processes


def test_doctor_ends_with_the_facts_and_findings_as_json(desk: Any) -> None:
    finished = desk.run("doctor", "--json")
    assert finished.answer.keys() >= {"healthy", "facts", "findings"}
    assert finished.code == (0 if finished.answer["healthy"] else 1)
    assert "Traceback" not in finished.err
