"""Where the commands listen, with which token, and what they refuse."""

import socket

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.launch.display import screens
from tests.support.dashboard import fetch


@pytest.fixture(autouse=True)
def taken_port(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as other:
        monkeypatch.setattr(screens, "DEFAULT_PORT", other.getsockname()[1])
        yield other.getsockname()[1]


@pytest.mark.parametrize("variable", [None, "TOKEN", "TOKEN_FILE"])
def test_it_listens_on_loopback_and_prints_only_a_token_that_it_made(
    variable, tmp_path, monkeypatch
):
    (file := tmp_path / "token").write_text("my-own-token\r\n", encoding="utf-16")
    if variable:
        value = {"TOKEN": "my-own-token\n", "TOKEN_FILE": str(file)}[variable]
        monkeypatch.setenv(f"COTERIE_DASHBOARD_{variable}", value)
    lines = []
    with screens.open_dashboard(True, lambda _, new: lines.extend(new)):
        url, _, printed = lines[0].removeprefix("Dashboard: ").partition("#token=")
        assert url.startswith("http://127.0.0.1:")
        assert bool(printed) == (variable is None)
        assert fetch(f"{url}metrics", token=printed or "my-own-token").status == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "variables", "message"),
    [
        ("dashboard nowhere", {}, "'nowhere' is neither a run folder"),
        ("dashboard --port {}", {}, "Choose another address with --port"),
        ("dashboard", {"PORT": "http"}, "COTERIE_DASHBOARD_PORT must be a number"),
        ("dashboard", {"TOKEN": "short"}, "at least 8"),
        ("demo --dashboard", {"PORT": "{}"}, "in use. Check the variables"),
    ],
)
def test_refusals_come_before_anything_starts(words, variables, message, taken_port, tmp_path):
    env = {f"COTERIE_DASHBOARD_{name}": text.format(taken_port) for name, text in variables.items()}
    arguments = [*words.format(taken_port).split(), "--runs", str(tmp_path)]
    done = CliRunner().invoke(app, arguments, env=env)
    assert (done.exit_code, list(tmp_path.iterdir())) == (2, [])
    assert message in done.output
