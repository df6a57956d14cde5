"""Shares the plain run of each loop among its cells, and reports how each cell has trained."""

import functools

import pytest

from tests.laws import cells

PROPERTY = "training"


@pytest.fixture(scope="session")
def plain_run(tmp_path_factory):
    return functools.cache(lambda loop: cells.run_plain(loop, tmp_path_factory.mktemp(loop.name)))


@pytest.fixture
def check_cell(plain_run, tmp_path, request):
    def record(text):
        request.node.user_properties.append((PROPERTY, text))

    return lambda loop, cell: cells.check(loop, cell, plain_run(loop), tmp_path, record)


def pytest_terminal_summary(terminalreporter):
    """A cell in which one agent has done all the work passes easily, so show who has trained."""
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    rows = [
        (report.nodeid.partition("[")[2].rstrip("]"), report.outcome, dict(report.user_properties))
        for report in reports
        if "_loops.py::test_cell[" in report.nodeid
    ]
    if rows:
        terminalreporter.section("the first law's table")
    for name, outcome, properties in sorted(rows, key=lambda row: row[0]):
        terminalreporter.line(f"{name:34} {outcome:7} {properties.get(PROPERTY, '')}")
