"""A copy that `tests/support/warm_start.py` starts behaves like a new interpreter."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.support import warm_start
from tests.support.desk import COTERIE, TASK
from tests.support.private_network import private_network

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.skipif(os.environ.get("WARM_START") == "off", reason="is switched off"),
]
REPORT = """
import json, os, signal, subprocess, sys
is_warm = "torch" in sys.modules
if sys.argv[1] == "parent":
    subprocess.run([sys.executable, __file__, "child"], input=b"from the parent")
with open("/proc/self/cmdline") as file:
    words = file.read().rstrip("\\0").split("\\0")
facts = [sys.argv, words, sys.path, os.getcwd(), dict(os.environ), sys.stdin.read(), __file__]
facts += [os.getsid(0) == os.getpid(), str(signal.getsignal(signal.SIGINT))]
print(json.dumps({"is_warm": is_warm, "facts": facts, "parent": os.getppid()}), flush=True)
sys.exit(3)
"""
REPORT_ON_IMPORT = """
import json, os, sys
facts = {"path": sys.path, "argv": sys.argv, "is_warm": "tests.support" in sys.modules}
os.write(1, json.dumps(facts).encode() + b"\\n")
os._exit(0)
"""
REPORT_ON_HOST = """
import importlib.util, json, os, platform, sys
is_warm = "torch" in sys.modules
import torch
from coterie.cluster.transport.control.channel import identity_environment, make_identity
facts = [platform.node(), os.readlink("/proc/self/ns/net"), os.getcwd(), os.listdir("../../laptop")]
facts += [torch.get_num_threads(), identity_environment()]
if importlib.util.find_spec("huggingface_hub"):
    from huggingface_hub import constants
    facts += [constants.HF_HUB_CACHE, constants.HF_ASSETS_CACHE, constants.HF_HUB_OFFLINE]
print(json.dumps({"is_warm": is_warm, "facts": facts, "identity": make_identity("rank")}))
"""


def reports(folder, **variables):
    (folder / "report.py").write_text(REPORT)
    done = subprocess.run(
        [sys.executable, "report.py", "parent"],
        cwd=folder,
        env=os.environ | variables,
        input="héllo".encode(),
        capture_output=True,
        start_new_session=True,
    )
    assert done.returncode == 3, done.stderr
    child, parent = map(json.loads, done.stdout.splitlines())
    assert parent.pop("parent") == os.getpid() != child.pop("parent")
    return child, parent


def test_a_copy_and_its_child_differ_from_new_interpreters_only_in_their_imports(
    tmp_path, monkeypatch
):
    warm = reports(tmp_path, GREETING="你好")
    monkeypatch.setattr(warm_start, "is_enabled", False)
    cold = reports(tmp_path, GREETING="你好")
    assert [each["is_warm"] for each in (*warm, *cold)] == [True, True, False, False]
    assert [each["facts"] for each in warm] == [each["facts"] for each in cold]


@pytest.mark.parametrize("name", ["MKL_NUM_THREADS", "TORCH_LOGS", "PYTHONHASHSEED"])
def test_a_variable_that_imports_read_gets_a_new_interpreter(tmp_path, name):
    assert not any(each["is_warm"] for each in reports(tmp_path, **{name: "2"}))


def test_a_script_with_its_own_module_of_a_preloaded_name_gets_a_new_interpreter(tmp_path):
    (tmp_path / "yaml.py").touch()
    assert not any(each["is_warm"] for each in reports(tmp_path))


def test_the_installed_command_is_a_copy_with_the_import_path_of_a_user(desk, monkeypatch):
    (desk.folder / "shop.py").write_text(REPORT_ON_IMPORT + TASK)
    desk.job(agents=1)
    warm = json.loads(desk.run("train", "job.yaml").out.splitlines()[0])
    monkeypatch.setattr(warm_start, "is_enabled", False)
    cold = json.loads(desk.run("train", "job.yaml").out.splitlines()[0])
    assert (warm.pop("is_warm"), cold.pop("is_warm")) == (True, False)
    assert warm == cold
    assert os.path.dirname(COTERIE) in cold["path"]


@pytest.mark.slow
def test_a_copy_on_a_host_has_its_name_network_folders_and_caches(tmp_path, monkeypatch):
    def report():
        command = host.python("report.py")
        assert command.wait() == 0, command.output
        return json.loads(command.output)

    with private_network(tmp_path, "desk", "laptop") as (host, _):
        (host.folder / "report.py").write_text(REPORT_ON_HOST)
        host.env |= {"OMP_NUM_THREADS": "2", "COTERIE_AGENT_IDENTITY": "7:abc"}
        warm, other = report(), report()
        monkeypatch.setattr(warm_start, "is_enabled", False)
        cold = report()
    assert (warm["is_warm"], cold["is_warm"]) == (True, False)
    assert warm["facts"] == cold["facts"]
    assert warm["identity"] != other["identity"]


def test_a_killed_copy_reports_its_signal_and_closes_its_pipes(tmp_path):
    (tmp_path / "wait.py").write_text("print('ready', flush=True); input()")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, tmp_path / "wait.py"], **pipes) as process:
        assert process.stdout.readline() == b"ready\n"
        process.terminate()
        assert (process.stdout.read(), process.wait()) == (b"", -signal.SIGTERM)
