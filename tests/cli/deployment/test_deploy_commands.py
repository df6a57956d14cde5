import pytest

from coterie.errors import JobError
from tests.support.deployments import program


def test_nothing_is_run_or_printed(capsys):
    for words in (["--version"], ["serve", "--help"], ["runs"], ["runs", "rm", "a"]):
        program().parse_command(words)
    with pytest.raises(JobError, match="a command of Coterie"):
        program().parse_command(["--show-completion"])
    assert capsys.readouterr().out == ""
