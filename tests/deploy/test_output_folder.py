import pytest

from coterie.deploy.output_folder import write_folder
from coterie.errors import JobError


def write(folder, *names, force=False):
    return write_folder(folder, lambda keys: dict.fromkeys(names, keys["join.key"]), (), force)


def test_keys_are_kept_and_secret(tmp_path):
    assert write(tmp_path, "secret.yaml") == write(tmp_path, "secret.yaml")
    assert (tmp_path / "secret.yaml").stat().st_mode & 0o077 == 0
    assert (tmp_path / ".gitignore").read_text().split() == ["/keys/", "/secret.yaml", "/results/"]


def test_what_was_changed_is_neither_replaced_nor_removed(tmp_path):
    write(tmp_path, "a", "b")
    (tmp_path / "a").write_text("mine")
    with pytest.raises(JobError, match=r"\(a\).*--force"):
        write(tmp_path, "a", "b")
    write(tmp_path, "c")
    assert (tmp_path / "a").read_text() == "mine"
    assert not (tmp_path / "b").exists()
    write(tmp_path, "a", force=True)
    assert (tmp_path / "a").read_text() != "mine"


def test_a_file_is_no_folder(tmp_path):
    (tmp_path / "a").touch()
    with pytest.raises(JobError, match="another --out"):
        write(tmp_path / "a", "b")
