"""An index gives what reading the whole log gives, whatever has happened to either."""

import pytest

from coterie.monitor.dashboard import index
from coterie.monitor.dashboard.index import INDEX_FILE, IndexedLog
from coterie.monitor.dashboard.view import sections
from coterie.runs.folder.overview import delete_run
from coterie.runs.log.event_log import read
from tests.support.dashboard import append, digest_of, event, stored_run, unequal_run


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch):
    monkeypatch.setattr(index, "PIECE_BYTES", 2000)
    monkeypatch.setattr(index, "SAVE_AFTER_BYTES", 1)


def read_all(folder):
    log = IndexedLog(folder)
    while log.read_piece():
        assert 0 < log.fraction_read < 1
    return log.digest


@pytest.mark.parametrize("name", ["digits", "drill", "loop", "scripts"])
def test_runs_of_the_first_release_open_alike_with_an_index_of_their_first_part(name, tmp_path):
    log = stored_run(name, tmp_path) / "events.jsonl"
    data, events = log.read_bytes(), read(log)
    log.write_bytes(data[: len(data) * 2 // 3])  # within a line
    assert read_all(log.parent) == IndexedLog(log.parent).digest
    log.write_bytes(data)
    digest = read_all(log.parent)
    assert digest == digest_of(*events)
    losses = [each["loss"] for each in events if each["kind"] == "progress"]
    assert sections(digest)["summary"]["loss"] == losses[-1]


def test_indexed_events_are_not_read_again(tmp_path, monkeypatch):
    read_all(append(tmp_path, *unequal_run()))
    added = []
    monkeypatch.setattr(index.Digest, "add", lambda _, each: added.append(each["kind"]))
    read_all(append(tmp_path, event("stopped")))
    assert added == ["stopped"]


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text[:100],
        lambda text: text.replace('"bins":[', '"bins":[7,'),
        lambda text: text.replace('"num_bytes":', '"num_bytes":-'),
        lambda text: text.replace(index.VERSION, "other").replace("slow", "other"),
    ],
)
def test_a_damaged_or_outdated_index_is_rebuilt(change, tmp_path):
    digest, file = read_all(append(tmp_path, *unequal_run())), tmp_path / INDEX_FILE
    file.write_text(change(file.read_text()))
    assert read_all(tmp_path) == digest


@pytest.mark.parametrize("num_events", [1, 200])
def test_the_index_of_another_log_is_not_used(num_events, tmp_path):
    read_all(append(tmp_path, *unequal_run()))
    (tmp_path / "events.jsonl").unlink()
    others = [event("progress", n, steps=n, loss=2.0) for n in range(num_events)]
    assert read_all(append(tmp_path, *others)) == digest_of(*others)


def test_damaged_lines_are_counted_and_unknown_events_ignored(tmp_path):
    (tmp_path / "events.jsonl").write_bytes(b'\xff\n\n[1]\n{"kind": "work"}\n')
    digest = read_all(append(tmp_path, event("of the future"), *unequal_run()))
    assert (digest.totals["damaged_lines"], digest.position.step) == (3, 10)


def test_a_run_opens_where_no_index_can_be_written(tmp_path):
    (tmp_path / INDEX_FILE).mkdir()
    assert read_all(append(tmp_path, *unequal_run())).position.step == 10
    assert len(list(tmp_path.iterdir())) == 2


def test_the_index_is_deleted_with_its_run(tmp_path):
    read_all(append(tmp_path / "run", *unequal_run()))
    assert delete_run(tmp_path / "run") == []
