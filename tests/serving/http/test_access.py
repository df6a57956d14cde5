"""Others than programs of this machine need a token."""

from __future__ import annotations

import pytest

from coterie.errors import JobError
from coterie.serving.http.access import Access
from coterie.serving.http.response import Refusal


def test_a_missing_token_file_is_made_once_for_its_owner_only(tmp_path):
    path = tmp_path / "token"
    first = Access.choose("127.0.0.1", path)
    assert len(first.token) > 30
    assert path.stat().st_mode & 0o777 == 0o600
    assert Access.choose("0.0.0.0", path) == first


@pytest.mark.parametrize("content", ["", "short", "two words of it"])
def test_what_cannot_be_a_token_is_refused(tmp_path, content):
    path = tmp_path / "token"
    path.write_text(content)
    with pytest.raises(JobError, match="must have at least 8"):
        Access.choose("127.0.0.1", path)


@pytest.mark.parametrize("host", [b"localhost:80", b"127.0.0.1", b"[::1]:80", b"web", b"a.local"])
def test_without_a_token_names_of_this_machine_are_answered(host):
    Access().check({b"host": host})


@pytest.mark.parametrize("host", [b"example.com", b"127.0.0.1.example.com:80"])
def test_without_a_token_other_names_are_not(host):
    with pytest.raises(Refusal, match="is not a local name"):
        Access().check({b"host": host})
