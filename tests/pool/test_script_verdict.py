"""The queue repeats the warnings that a script's result may be wrong."""

from types import SimpleNamespace

import pytest

from coterie.coordinator.files.script_files import INCOMPLETE_NOTE, MISSED_NOTE
from coterie.pool.queued_run import _verdict
from coterie.runs.recorder import RunRecorder


@pytest.mark.parametrize("note", [INCOMPLETE_NOTE, MISSED_NOTE])
def test_a_warning_about_the_files_of_ranks_reaches_the_queue(tmp_path, note):
    with RunRecorder(tmp_path) as run:
        run.warn("The loader is slow.")
        run.warn(note.format("out/"))
    assert _verdict(SimpleNamespace(script="train.py"), tmp_path) == note.format("out/")
