"""Newer weights replace older ones, and unreadable ones do not."""

from __future__ import annotations

from coterie.serving.replacing import NewerModels
from tests.support.asgi import SumModel


def replace(versions, open_newest):
    """The versions that were used, and the seconds waited, while these were the newest ones."""
    left, used, waited_s = iter(versions), [], []

    def wait(seconds):
        waited_s.append(seconds)
        return len(waited_s) > len(versions)

    newer = NewerModels(lambda: next(left), open_newest)
    newer.replace("1", lambda model: used.append(model.version), wait)
    return used, waited_s


def test_each_newer_version_is_opened_once():
    opened = iter([SumModel(version="2"), SumModel(version="3")])
    assert replace(["1", "2", "2", "", "3", "3"], lambda: next(opened))[0] == ["2", "3"]


def test_a_version_that_cannot_be_opened_is_tried_again_more_and_more_seldom(caplog):
    found = iter([OSError("no such file"), OSError("no such file"), SumModel(version="2")])

    def open_newest():
        if isinstance(model := next(found), OSError):
            raise model
        return model

    used, waited_s = replace(["2"] * 5, open_newest)
    assert used == ["2"]
    assert waited_s == [1.0, 2.0, 4.0, 1.0, 1.0, 1.0]
    assert "(OSError: no such file). The server keeps those of step 1" in caplog.text
