"""Errors on stderr end up in the logs of schedulers, so they must not show secrets."""

import json

import pytest
import typer

from coterie.cli.output import command_output, exit_with_summary
from coterie.errors import JobError

URL = "https://ann:s3cret@store.example/rows.csv?sig=s3cret"
HIDDEN_URL = "https://***@store.example/rows.csv?sig=***"
ERROR = f"cannot read {URL}\nTraceback (most recent call last):\nOSError: {URL}"


def test_a_refusal_hides_secrets_in_its_message_its_traceback_and_its_json(capsys):
    with pytest.raises(typer.Exit), command_output(as_json=True):
        raise JobError(ERROR)
    out, err = capsys.readouterr()
    assert err == f"coterie: {ERROR.replace(URL, HIDDEN_URL)}\n"
    assert json.loads(out) == {"error": f"cannot read {HIDDEN_URL}"}


def test_the_summary_of_a_failed_run_hides_secrets(capsys):
    with pytest.raises(typer.Exit), command_output(as_json=True) as write_output:
        exit_with_summary({"steps": 3, "error": ERROR}, 1, write_output)
    out, err = capsys.readouterr()
    assert err.count(HIDDEN_URL) == 2
    assert json.loads(out) == {"steps": 3, "error": ERROR.replace(URL, HIDDEN_URL)}
