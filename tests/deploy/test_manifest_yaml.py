import pytest

from coterie.deploy.manifest_yaml import read_documents, write_documents
from coterie.errors import JobError


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_text_stays_text(tmp_path, encoding):
    texts = [
        "no",
        "010",
        "2026-01-02",
        "*",
        "=",
        "  a\n\tb \n\n",
        "größe\u2028\n",
        "a\n---\nb: 1",
        "",
    ]
    (tmp_path / "a").write_text(write_documents([{"texts": texts}] * 2), encoding, newline="\r\n")
    assert read_documents(tmp_path / "a") == [{"texts": texts}] * 2


def test_a_value_that_contains_itself_is_refused(tmp_path):
    (tmp_path / "a").write_text("a: &a [*a]")
    with pytest.raises(JobError, match="not valid YAML"):
        read_documents(tmp_path / "a")
