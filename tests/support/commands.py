"""Runs commands in this process."""

import json

from typer.testing import CliRunner

from coterie.cli import app
from coterie.serving.http.tf_serving import read_predict


def coterie(command, exit_code=0):
    result = CliRunner().invoke(app, command.split(), catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result


def respond(model, **body):
    return model.predict(read_predict(json.dumps(body).encode(), model).inputs)["output"]
