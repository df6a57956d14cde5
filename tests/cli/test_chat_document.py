"""`coterie chat MODEL MESSAGE` reads a piped document on request, and otherwise reports it."""

import os
from pathlib import Path

import pytest

from coterie.cli.models.chat import warn_of_unread_input, with_document


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_piped_document_is_reported_until_it_is_read(monkeypatch, capsys, encoding):
    reader, writer = os.pipe()
    os.write(writer, "周二开会\n".encode(encoding))
    os.close(writer)
    with open(reader) as pipe:
        monkeypatch.setattr("sys.stdin", pipe)
        warn_of_unread_input()
        assert "--document -" in capsys.readouterr().err
        assert with_document("When?", Path("-")) == "周二开会\n\nWhen?"
