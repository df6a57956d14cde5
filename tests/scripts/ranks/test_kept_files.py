"""Earlier versions of a script's files survive whatever its restart does to them."""

import errno

import pytest

from coterie.scripts.ranks.kept_files import KeptFiles, settle_kept_files


@pytest.fixture(params=["project/out", "模型" * 30], ids=["inside", "outside"])
def best(tmp_path, request):
    (folder := tmp_path / request.param).mkdir(parents=True)
    (folder / "best.pt").write_text("good")
    return folder / "best.pt"


@pytest.fixture
def kept(tmp_path):
    return KeptFiles(tmp_path / "kept" / "attempt", tmp_path / "project")


def settle(kept):
    return settle_kept_files(kept.folder.parent, kept.folder.parents[1] / "project")


@pytest.mark.parametrize("has_links", [True, False])
def test_an_overwritten_file_is_put_back(kept, best, has_links, monkeypatch):
    if not has_links:
        monkeypatch.setattr("os.link", lambda *_: open("/no/such/file"))  # noqa: SIM115
    kept.keep(best, may_copy=False)
    kept.keep(best, will_change=True)
    best.write_text("untrained")
    assert kept.put_back() == [best]
    assert best.read_text() == "good"
    assert settle(kept) == []
    assert not kept.folder.parent.exists()


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_deleted_file_returns_only_if_the_script_took_no_step(kept, best, has_trained):
    kept.keep(best)
    if has_trained:
        kept.begin_training()
    best.unlink()
    assert len(settle(kept)) == has_trained
    assert (kept.kept_path(best) if has_trained else best).read_text() == "good"
    assert settle(kept) == []


def test_a_file_that_a_full_disk_has_refused_is_not_discarded(kept, best, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    kept.keep(best)
    best.unlink()
    with monkeypatch.context() as patch:
        patch.setattr("shutil.copy2", refuse)
        assert kept.put_back() == []
    kept.discard()
    assert settle(kept) == []
    assert best.read_text() == "good"
