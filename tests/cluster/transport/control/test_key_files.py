import shutil

import pytest

from coterie.cluster.host.run_keys import load_or_make_keys, remove_keys
from coterie.cluster.transport.control.key_files import read_key_files, write_key_files
from coterie.cluster.transport.control.keys import JoinKey
from coterie.errors import JoinError


def test_keys_are_kept_and_added_to(tmp_path):
    write_key_files(tmp_path, ["ann"])
    (before,) = read_key_files(tmp_path, ["ann"])
    assert write_key_files(tmp_path, ["ann", "bob"]) == ["bob.guest.key"]
    ann, bob = read_key_files(tmp_path, ["ann", "bob"])
    assert before == ann != bob
    assert {path.stat().st_mode & 0o077 for path in tmp_path.iterdir()} == {0}
    shutil.copy(tmp_path / "ann.guest.key", tmp_path / "bob.guest.key")
    with pytest.raises(JoinError, match="have the same key"):
        read_key_files(tmp_path, ["ann", "bob"])


def test_given_keys_outlive_their_run(tmp_path):
    write_key_files(given := tmp_path / "keys")
    keys = load_or_make_keys(tmp_path, True, given)
    assert JoinKey.read(tmp_path / "join.key") == keys.join_key
    remove_keys(tmp_path)
    assert load_or_make_keys(tmp_path, True, given) == keys


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_keys_may_have_passed_an_editor(tmp_path, encoding):
    write_key_files(tmp_path)
    keys = read_key_files(tmp_path)
    for path in tmp_path.iterdir():
        path.write_text(path.read_text(), encoding=encoding, newline="\r\n")
    assert read_key_files(tmp_path) == keys


@pytest.mark.parametrize("content", [b"", b"\xff\x80" * 20, b"0" * 40])
def test_a_damaged_key_is_refused_and_not_replaced(tmp_path, content):
    write_key_files(tmp_path)
    (tmp_path / "coordinator.key").write_bytes(content)
    for use in (read_key_files, write_key_files):
        with pytest.raises(JoinError, match="coterie keys"):
            use(tmp_path)
