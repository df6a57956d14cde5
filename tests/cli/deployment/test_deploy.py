import json

from typer.testing import CliRunner

from coterie.cli import app
from tests.support.deployments import JOB, generate


def test_the_exit_code_of_a_check_says_what_it_found(tmp_path):
    def check():
        return CliRunner().invoke(app, ["deploy", "check", str(tmp_path), "--json"])

    assert check().exit_code == 2
    generate(tmp_path, JOB)
    assert check().exit_code == 0
    (tmp_path / "secret.yaml").unlink()
    assert (done := check()).exit_code == 1
    assert [p["file"] for p in json.loads(done.stdout)["problems"]] == [f"{tmp_path}/secret.yaml"]
