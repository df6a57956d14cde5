"""The printed commands build a working image from each kind of source."""

import shlex
import sys
import zipfile

import pytest

from coterie.llm.generation.request import Request, Sampling
from coterie.serving.loading.open import open_model
from tests.containers.cluster import ROOT, coterie, exit_code, inspect, logs, run, wait_for
from tests.containers.hub_model import (
    NUM_TOKENS,
    PROMPT,
    cache_as_hub_model,
    generated_text,
    served_text,
)
from tests.support import cluster_workloads as workloads
from tests.support.deployments import printed_steps

PYTHON = f"localhost/coterie-test-python:{(ROOT / '.python-version').read_text().strip()}"
WHEELS = ROOT / "build/wheels"
IMAGE = "localhost/coterie-test-deployed"


def build(out):
    """Build without an image registry, from wheels that this machine's pip has downloaded."""
    wanted = ("--requirement", out / "image/requirements.txt", "torch", "setuptools", "wheel")
    pins = ("--constraint", ROOT / "constraints.txt")
    run(sys.executable, "-m", "pip", "download", "--dest", WHEELS, *pins, *wanted)
    arguments = (f"PYTHON={PYTHON}", "PIP_NO_INDEX=1", "PIP_FIND_LINKS=/wheels")
    options = ("--pull-never", "--isolation=chroot", f"--volume={WHEELS}:/wheels:ro")
    base, own = map(shlex.split, printed_steps(out)[0].splitlines())
    run(*base, *options, *(f"--build-arg={each}" for each in arguments), cwd=out)
    run(*own, "--pull-never", cwd=out)


@pytest.mark.parametrize("kind", ["hub", "gguf", "adapter", "fine-tuning"])
def test_a_language_model_is_served(cluster, tmp_path, monkeypatch, kind):
    project = workloads.write_project(tmp_path / "project")
    monkeypatch.chdir(project)
    base = project / workloads.MODEL
    if kind == "hub":
        source = cache_as_hub_model(base, tmp_path / "hub", monkeypatch)
        expected = generated_text(base)
    elif kind == "gguf":
        with zipfile.ZipFile(ROOT / "tests/libraries/gguf_families.zip") as archive:
            source = archive.extract("llama.gguf")
        monkeypatch.delenv("COTERIE_KERNEL")  # The default kernel rounds differently.
        model = open_model(source, device="cpu")
        greedy = Request(model.tokenize(PROMPT), Sampling(temperature=0), NUM_TOKENS)
        (expected,) = model.engine.generate([greedy])
    else:
        coterie("train", "chats.yaml", f"--set=task.model={base}")
        coterie("export", "chats", "--to=huggingface", "--out=adapter")
        source = "adapter" if kind == "adapter" else "chats"
        expected = generated_text(base, "adapter")
    build(cluster.apply(source, "--name=chat", image=IMAGE))
    server = cluster.start("Deployment", "chat-serve", "server")
    token = cluster.secret("chat-serve-keys")["token"]

    def request():
        assert inspect(server)["State"]["Running"], logs(server)
        return [served_text(cluster.address(server), token, "chat")]

    assert wait_for(request) == [expected]


def test_a_trainer_script_finds_its_packages_and_saves(cluster, tmp_path):
    project = workloads.write_project(tmp_path / "project")
    training = workloads.TRAININGS["trainer"]
    build(cluster.apply(project / training.source, "--code=image", *training.options, image=IMAGE))
    coordinator = cluster.start("Job", "trainer-coordinator", "first")
    for name in ("ann", "bob"):
        cluster.start("Deployment", "trainer-agent", name)
    assert exit_code(coordinator) == 0, logs(coordinator)
    volume = tmp_path / "trainer-runs"
    found = training.result(volume / "trainer", volume / "trainer-files")
    workloads.assert_same_result(found, training.run_locally(project))
