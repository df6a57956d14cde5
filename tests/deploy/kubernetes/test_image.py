import json
import re
import shutil
from types import SimpleNamespace

import pytest

from coterie.config import installed
from coterie.deploy.kubernetes.environment import find_environment
from coterie.errors import JobError
from coterie.serving.loading.source import Source
from tests.support.deployments import JOB, RUN, generate, run_deploy


def copies(out):
    lines = re.findall(
        r"^COPY \S+ --chown\S+ (.*)", (out / "image/Containerfile").read_text(), re.MULTILINE
    )
    return {target: sources for *sources, target in map(json.loads, lines)}


def test_no_key_gets_into_an_image_of_the_code(tmp_path):
    for name in ("train.py", ".env", "join.key", "data/rows.csv", "ops/notes"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    for out in (tmp_path / "ops/first", tmp_path / "ops/second"):
        generate(out, tmp_path / "train.py", "--code image")
        assert copies(out) == {
            "/app/": ["train.py"],
            "/app/data/": ["data"],
            "/app/ops/": ["ops/notes"],
        }
    assert "except for hidden files" in (out / "README.md").read_text()


def test_an_image_gets_of_a_run_only_what_serving_needs(tmp_path):
    generate(tmp_path, RUN, "--step latest")
    for target, sources in copies(tmp_path).items():
        (folder := tmp_path / target[1:]).mkdir(parents=True, exist_ok=True)
        for source in sources:
            shutil.copy(RUN / source, folder)
    assert len(list(tmp_path.rglob("*.safetensors"))) == 1
    copied = Source.find(tmp_path / "models/digits")
    assert copied.weights("latest").version == Source.find(RUN).weights("latest").version


@pytest.mark.parametrize("on_gpu", [True, False])
def test_pytorch_suits_the_device(tmp_path, on_gpu):
    (pod,) = generate(tmp_path, JOB, "--gpu" * on_gpu)["Deployment/digits-agent"].pods
    base = (tmp_path / "image/Containerfile.base").read_text()
    assert ("/whl/cpu" in base) != on_gpu
    assert (" gcc libc6-dev " in base) == on_gpu, "Triton compiles C."
    assert (
        {"name": "COTERIE_DEVICE", "value": "cuda"} in pod.containers[0].get("env", ())
    ) == on_gpu


@pytest.mark.parametrize(
    ("case", "package"),
    [("training", "scikit-learn=="), ("serving", "uvicorn=="), ("ray-job", "ray[data,serve]")],
)
def test_an_image_has_the_packages_of_the_code_and_the_options(deployment, case, package):
    assert package in (deployment(case)[0] / "image/requirements.txt").read_text()


def test_no_image_is_planned_for_a_python_that_lacks_its_packages(tmp_path, monkeypatch):
    monkeypatch.setattr(installed, "sys", SimpleNamespace(version_info=(3, 15)))
    monkeypatch.setattr(installed, "_is_installed", lambda package: False)
    with pytest.raises(JobError, match=r"the image needs it.*Use Python 3\.14"):
        find_environment(None, tmp_path, [], ["ray"], on_gpu=False)


def test_the_links_of_the_hubs_cache_become_files(tmp_path):
    for name in ("blobs", "model"):
        (tmp_path / name).mkdir()
    (tmp_path / "blobs/12ab").write_text("{}")
    (tmp_path / "model/config.json").symlink_to("../blobs/12ab")
    generate(out := tmp_path / "out", tmp_path / "model")
    assert copies(out) == {"/models/model/config.json": ["12ab"]}
    assert f"={tmp_path / 'blobs'} " in (out / "README.md").read_text()
    assert "transformers" in (out / "image/requirements.txt").read_text()


def test_links_bring_no_other_files_into_an_image_of_the_code(tmp_path):
    (folder := tmp_path / "project/data").mkdir(parents=True)
    for name in ("other.txt", "project/.env", "project/train.py"):
        (tmp_path / name).touch()
    for name, target in {"a": "../../other.txt", "b": "../.env", "c": "../train.py"}.items():
        (folder / name).symlink_to(target)
    script, out = folder.with_name("train.py"), tmp_path / "out"
    done = run_deploy("kubernetes", script, "--out", out, "--memory=1Gi", "--code=image")
    assert f"would lack the links {folder / 'a'}, {folder / 'b'}," in done.output
    generate(out, script, "--code image --data image")
    assert copies(out) == {"/app/": ["train.py"], "/app/data/c": ["train.py"]}
