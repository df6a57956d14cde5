"""`pool add` and jobs install from the indexes that a machine's settings name, and no others.

A server on loopback is the machine's own index, and the proxy that refuses every other host.
"""

import base64
import http.server
import io
import json
import os
import socket
import subprocess
import sys
import threading
import venv
import zipfile
from importlib import metadata
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from coterie.machine import on_host
from coterie.machine.dependencies import index_settings, installer
from coterie.machine.dependencies.index_settings import Effect, Setting
from tests.support.desk import SOURCES

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="The paths are those of Linux.")
WHEEL = "inhouse-1-py3-none-any.whl"
PIP_CONF = "home/.config/pip/pip.conf"
UV_TOML = "home/.config/uv/uv.toml"
JOB = """
from pathlib import Path
from coterie.cluster.workspaces import overlay, packages

wanted = packages.Packages(required={"inhouse": "1"}, imports=["inhouse"])
with overlay.provide(wanted, Path("the cache"), True, bool):
    pass
"""
# Each case has the machine's files, and the variables that the user passes for it.
CASES = {
    "pip.conf": ({PIP_CONF: "[global]\nindex-url = {index}"}, {}),
    "uv.toml": ({UV_TOML: "[[index]]\nurl = '{index}'\ndefault = true"}, {}),
    "the environment's pip.conf": ({"base/pip.conf": "[install]\nindex_url = {index}"}, {}),
    "a variable of pip": ({UV_TOML: "index-url = '{index}/old'"}, {"PIP_INDEX_URL": "{index}"}),
    "a variable of uv": ({PIP_CONF: "[global]\nno-index = 1"}, {"UV_DEFAULT_INDEX": "{index}"}),
    "a proxy": (
        {PIP_CONF: "[global]\nindex-url = http://127.0.0.1:{closed}\nproxy = {index}"},
        {"HTTP_PROXY": ""},
    ),
}


def archive(files):
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as packed:
        for name, content in files.items():
            packed.writestr(name, content)
    return buffer.getvalue()


class IndexAndProxy(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        pages = {"/inhouse/": f'<a href="/{WHEEL}">{WHEEL}</a>'.encode()}
        pages[f"/{WHEEL}"] = self.server.wheel
        url = urlsplit(self.path)
        if url.hostname not in (None, "127.0.0.1") or url.path.startswith("/old/"):
            self.do_CONNECT()
            return
        body = pages.get(url.path, b"")
        self.send_response(200 if body else 404)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET

    def do_CONNECT(self):
        self.server.refused.append(self.path)
        self.send_error(403)

    def log_message(self, *_):
        pass


@pytest.fixture
def index():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), IndexAndProxy) as server:
        server.refused = []
        server.url = f"http://127.0.0.1:{server.server_port}"
        info = "inhouse-1.dist-info"
        files = {"inhouse.py": "", f"{info}/RECORD": ""}
        # The index lacks pip, so the installer has to see the base's copy.
        files[f"{info}/METADATA"] = "Metadata-Version: 2.1\nName: inhouse\nVersion: 1\n"
        files[f"{info}/METADATA"] += "Requires-Dist: pip"
        files[f"{info}/WHEEL"] = "Wheel-Version: 1.0\nRoot-Is-Purelib: true"
        server.wheel = archive(files)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def write(folder, files, **values):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text.format(**values))


@pytest.fixture
def machine(tmp_path, index):
    """Return a function that runs a program on a machine which has both pip and uv."""
    venv.create(tmp_path / "base", symlinks=True)
    site = next(tmp_path.glob("base/lib/*/site-packages"))
    packages = metadata.distribution("pip").locate_file("")
    (site / "packages.pth").write_text(f"{SOURCES}\n{packages}")
    uv = Path(pytest.importorskip("uv").find_uv_bin())
    own = {"HOME": f"{tmp_path}/home", "XDG_CONFIG_DIRS": str(tmp_path), "PATH": str(uv.parent)}
    own |= {"HTTP_PROXY": index.url, "HTTPS_PROXY": index.url}

    def run(program, variables):
        command = [tmp_path / "base/bin/python", "-P", "-"]
        options = {"cwd": tmp_path, "env": own | variables, "capture_output": True, "text": True}
        return subprocess.run(command, input=program, **options)

    return run


def pool_add(machine, passed, own=None):
    """Run `on_host.install` as SSH does, with a lender that needs no dependencies."""
    package = SOURCES / "coterie"
    paths = [*package.glob("*.py"), *package.glob("machine/**/*.py")]
    files = {str(path.relative_to(SOURCES)): path.read_bytes() for path in paths}
    files[on_host.LENDER.replace(".", "/") + ".py"] = "import inhouse; print('id')"
    needs = {"required": ["inhouse"], "versions": {"inhouse": "1"}}
    settings = {"port": 1, "refusals": {}, "variables": passed}
    arguments = ["the pool", base64.b64encode(archive(files)).decode(), needs, settings]
    source = Path(on_host.__file__).read_text("utf-8")
    return machine(f"{source}\ninstall(*json.loads({json.dumps(arguments)!r}))", own or {})


def job(machine, passed):
    return machine(JOB, passed)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("install", [job, pool_add])
@pytest.mark.parametrize("case", CASES)
def test_only_the_machines_own_index_is_asked(tmp_path, index, machine, install, case):
    files, passed = CASES[case]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        write(tmp_path, files, index=index.url, closed=closed.getsockname()[1])
        result = install(machine, {k: v.format(index=index.url) for k, v in passed.items()})
    assert (index.refused, result.stderr, result.returncode) == ([], "", 0)
    assert not [*tmp_path.glob("the */**/COPY")]


@pytest.mark.processes
@pytest.mark.slow
def test_an_added_machine_has_the_settings_of_its_login_shell(tmp_path, index, machine):
    profile = f"echo Welcome; export PIP_INDEX_URL={index.url}"
    write(tmp_path, {"home/.profile": profile, "base/pip.conf": "[global]\ntimeout = 30"})
    result = pool_add(machine, {}, own={"SHELL": "/bin/sh"})
    assert (index.refused, result.stderr, result.returncode) == ([], "", 0)
    # The jobs' environments are built above this one, and must find the same file.
    assert (tmp_path / "the pool/current/pip.conf").samefile(tmp_path / "base/pip.conf")


@pytest.mark.processes
@pytest.mark.slow
def test_a_passed_index_replaces_that_of_the_other_installer(index, machine):
    own = {"UV_DEFAULT_INDEX": f"{index.url}/old"}
    result = pool_add(machine, {"PIP_INDEX_URL": index.url}, own)
    assert (index.refused, result.stderr, result.returncode) == ([], "", 0)


@pytest.mark.parametrize(
    ("own", "passed", "expected"),
    [
        ("UV_INDEX_URL", {"PIP_INDEX_URL": "new"}, "new"),
        ("UV_DEFAULT_INDEX", {"UV_INDEX_URL": "new"}, "new"),
        ("https_proxy", {"HTTPS_PROXY": "new"}, "new"),
        ("UV_INDEX_URL", {"PIP_INDEX_URL": ""}, "old"),
        ("UV_INDEX_URL", {"PIP_INDEX_URL": "new", "UV_INDEX_URL": "other"}, "other"),
        ("http_proxy", {"HTTPS_PROXY": "new"}, "old"),
    ],
)
def test_a_passed_variable_replaces_its_synonyms(monkeypatch, own, passed, expected):
    monkeypatch.setenv("SHELL", "true")
    monkeypatch.setenv(own, "old")
    assert on_host._variables({"variables": passed})[own] == expected


@pytest.mark.processes
def test_the_installer_needs_only_the_standard_library():
    program = f"import sys; sys.path.append({str(SOURCES)!r}); import {installer.__name__}"
    subprocess.run([sys.executable, "-I", "-S", "-c", program], check=True)


@pytest.mark.parametrize(
    ("files", "variables", "expected"),
    [
        ({}, {}, "uv"),
        ({PIP_CONF: "[global]\ntimeout = 9\nno-index = false"}, {"PIP_INDEX_URL": ""}, "uv"),
        ({PIP_CONF: "[global]\nproxy = a"}, {}, "pip"),
        ({PIP_CONF: "index-url = a"}, {}, "pip"),
        ({PIP_CONF: "[download]\nindex-url = a"}, {}, "uv"),
        ({PIP_CONF: "[global]\nindex-url = a"}, {"PIP_CONFIG_FILE": os.devnull}, "uv"),
        ({PIP_CONF: "[global]\nindex-url = a", UV_TOML: "[[index]]\nurl = 'b'"}, {}, "pip"),
        ({PIP_CONF: "[global]\nindex-url = a"}, {"UV_EXTRA_INDEX_URL": "b"}, "pip"),
        ({"home/.pip/pip.conf": "[global]\nno-index = yes"}, {}, "pip"),
        ({"system/pip/pip.conf": "[global]\nindex-url = a"}, {}, "pip"),
        ({"named": "[global]\nindex-url = a"}, {"PIP_CONFIG_FILE": "named"}, "pip"),
        ({UV_TOML: "[pip]\nindex-url = 'a'"}, {"PIP_EXTRA_INDEX_URL": "b"}, "uv"),
        ({UV_TOML: "offline = true"}, {"PIP_FIND_LINKS": "b", "UV_NO_CONFIG": "1"}, "pip"),
        ({UV_TOML: "index-url ="}, {"PIP_FIND_LINKS": "b"}, "uv"),
        ({"system/uv/uv.toml": "no-index = true"}, {"PIP_FIND_LINKS": "b"}, "uv"),
        ({"pyproject.toml": "[tool.uv]\nindex-url = 'a'"}, {"PIP_FIND_LINKS": "b"}, "uv"),
        ({}, {"PIP_NO_INDEX": "1", "UV_NO_INDEX": "1"}, "pip"),
        ({PIP_CONF: "[global]\nindex-url = a"}, {"UV_NO_INDEX": "1"}, "pip"),
    ],
)
def test_the_settings_choose_the_installer(tmp_path, monkeypatch, files, variables, expected):
    read_text = Path.read_text

    def read_own_files(path, *arguments, **options):
        if not path.absolute().is_relative_to(tmp_path):
            raise FileNotFoundError
        return read_text(path, *arguments, **options)

    monkeypatch.chdir(tmp_path)
    write(tmp_path, files)
    variables = {"HOME": f"{tmp_path}/home", "XDG_CONFIG_DIRS": f"{tmp_path}/system", **variables}
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_text", read_own_files)
        pip = index_settings.pip_setting(variables)
        uv = index_settings.uv_setting(variables, tmp_path / "environment")
    assert installer.prefers_uv(pip, uv, has_pip=True, has_uv=True) == (expected == "uv")


def test_a_missing_installer_is_not_replaced_by_one_that_ignores_its_index():
    index = Setting(Effect.ADDS_INDEX, "FILE")
    with pytest.raises(installer.InstallError, match=r"FILE .* Install uv"):
        installer.prefers_uv(Setting(), index, has_pip=True, has_uv=False)
    with pytest.raises(installer.InstallError, match=r"FILE .* Install pip"):
        installer.prefers_uv(index, Setting(), has_pip=False, has_uv=True)
    assert not installer.prefers_uv(index, index, has_pip=True, has_uv=False)
    certificate = Setting(Effect.CHANGES_CONNECTION)
    assert installer.prefers_uv(certificate, Setting(), has_pip=False, has_uv=True)
