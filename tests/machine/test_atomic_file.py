import os

import pytest

from coterie.machine.files.atomic_file import atomic_write


def test_a_failed_or_withdrawn_write_keeps_the_earlier_file(tmp_path):
    path = tmp_path / "file"
    path.write_text("earlier")

    def write_half():
        with atomic_write(path) as temporary:
            temporary.write_text("half")
            raise OSError

    with pytest.raises(OSError):  # noqa: PT011
        write_half()
    with atomic_write(path) as temporary:
        temporary.write_text("withdrawn")
        temporary.unlink()
    assert (path.read_text(), os.listdir(tmp_path)) == ("earlier", ["file"])


def test_a_secret_is_never_readable_by_others(tmp_path):
    with atomic_write(tmp_path / "key", is_durable=True, is_secret=True) as temporary:
        assert temporary.stat().st_mode & 0o077 == 0
        temporary.write_text("secret")
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600


def test_windows_waits_for_a_reader_to_close_the_file(tmp_path, monkeypatch) -> None:
    replace, refusals = os.replace, [PermissionError(), PermissionError()]

    def replace_unless_open(source, target) -> None:
        if refusals:
            raise refusals.pop()
        replace(source, target)

    monkeypatch.setattr("sys.platform", "win32")
    monkeypatch.setattr(os, "replace", replace_unless_open)
    with atomic_write(tmp_path / "latest") as temporary:
        temporary.write_text("new")
    assert (tmp_path / "latest").read_text() == "new"
