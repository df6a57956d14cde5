"""Requests in a run's folder."""

import pytest

from coterie.errors import CoterieError
from coterie.runs.folder.requests import send_request, take_request
from coterie.runs.folder.run_lock import exclusive_use


def test_a_request_that_came_too_late_does_not_stop_the_resumed_run(tmp_path):
    send_request(tmp_path, "stop")
    with exclusive_use(tmp_path):
        assert not take_request(tmp_path, "stop")


def test_a_folder_that_cannot_be_written_is_named(tmp_path):
    with pytest.raises(CoterieError, match="gone: No such file"):
        send_request(tmp_path / "gone", "save")
