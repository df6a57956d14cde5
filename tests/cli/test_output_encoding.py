"""Redirected results never lose the characters that the encoding of standard output lacks."""

import io
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.models.chat import _Transcript
from coterie.errors import JobError
from coterie.llm.responses.events import Text
from coterie.machine.console.standard_streams import set_up_text_streams
from tests.support.served_run import make_run


@pytest.mark.parametrize(("encoding", "exit_code"), [("latin-1", 2), ("gbk", 0), ("utf-8", 0)])
def test_predictions_are_printed_whole_or_refused(tmp_path, monkeypatch, encoding, exit_code):
    monkeypatch.chdir(tmp_path)
    make_run(Path("runs"))
    Path("new.csv").write_text("district,a,b\n北区,1,2\n", "utf-8")
    command = ["predict", "double", "new.csv", "--id", "district"]
    result = CliRunner(charset=encoding).invoke(app, command)
    assert result.exit_code == exit_code, result.output
    assert ("PYTHONIOENCODING" if exit_code else "北区") in result.output


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_terminal_may_replace_the_characters_of_a_response(monkeypatch, is_terminal):
    stream = io.TextIOWrapper(io.BytesIO(), "latin-1", "replace")
    stream.isatty = lambda: is_terminal
    monkeypatch.setattr("sys.stdout", stream)
    transcript = _Transcript(is_shown=True)
    if is_terminal:
        transcript.add(Text("北区"))
        assert stream.buffer.getvalue() == b"??"
    else:
        with pytest.raises(JobError, match="PYTHONIOENCODING"):
            transcript.add(Text("北区"))


@pytest.mark.parametrize(("encoding", "written"), [("latin-1", "\\u5317 ä"), ("utf-8", "北 ä")])
def test_other_redirected_output_keeps_every_character(encoding, written, monkeypatch):
    monkeypatch.setenv("PYTHONIOENCODING", encoding)
    for name in ("stdout", "stderr"):
        monkeypatch.setattr(sys, name, io.TextIOWrapper(io.BytesIO(), encoding))
    set_up_text_streams()
    print("北 ä", end="", flush=True)
    assert sys.stdout.buffer.getvalue().decode(encoding) == written
