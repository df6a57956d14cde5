import pytest

from coterie.deploy.check.manifests import read_manifests
from coterie.deploy.check.report import check_together
from tests.support.deployments import JOB, ROOT, RUN, generate, program


def test_a_claim_is_one_volume_and_users_text_is_not_expanded(tmp_path):
    options = (
        "--code volume:home/src --weights volume:home/run --shared-volume --use 'classes=[$(A)]'"
    )
    (pod,) = generate(tmp_path, RUN, options)["Deployment/digits-serve"].pods
    assert sum("persistentVolumeClaim" in volume for volume in pod.spec["volumes"]) == 1
    assert [m.get("subPath") for m in pod.containers[0]["volumeMounts"]][:2] == ["src", "run"]
    assert "classes=[$$(A)]" in pod.containers[0]["args"]


@pytest.mark.parametrize("options", ["--dashboard", "--serve", "--using kuberay"])
def test_all_pods_get_the_priority_class(tmp_path, options):
    objects = generate(tmp_path, JOB, f"--priority-class high {options}")
    pods = [pod for each in objects.values() for pod in each.pods]
    assert {pod.spec.get("priorityClassName") for pod in pods} == {"high"}


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--dashboard", "--serve", "--using kuberay"])
def test_only_pods_with_a_gpu_get_the_runtime_class(tmp_path, options):
    objects = [*generate(tmp_path, JOB, f"--gpu --runtime-class nvidia {options}").values()]
    assert not any(check_together(objects, program()))
    found = {
        ("nvidia.com/gpu" in str(pod.containers), pod.spec.get("runtimeClassName"))
        for each in objects
        for pod in each.pods
    }
    assert found == {(True, "nvidia"), (False, None)}


@pytest.mark.parametrize("options", ["--dashboard", "--serve", "--using kuberay"])
def test_all_pods_are_placed_and_only_the_users_code_gets_secrets(tmp_path, options):
    options += " --toleration spot:NoSchedule --node-selector a.example/pool=1 --secret hub"
    objects = [*generate(tmp_path, JOB, options).values()]
    assert not any(check_together(objects, program()))
    objects += [each for path in tmp_path.glob("fetch") for each in read_manifests(path)[0]]
    for pod in (pod for each in objects for pod in each.pods):
        assert pod.spec["nodeSelector"] == {"a.example/pool": "1"}
        assert pod.spec["tolerations"] == [
            {"key": "spot", "operator": "Exists", "effect": "NoSchedule"}
        ]
        for each in pod.containers:
            is_helper = each["name"] in ("dashboard", "fetch", "mirror", "submitter")
            assert each.get("envFrom") == (None if is_helper else [{"secretRef": {"name": "hub"}}])


@pytest.mark.parametrize("code", ["files", "image", "volume:home/src", "s3://team/src"])
def test_a_script_can_write_into_its_folder(tmp_path, monkeypatch, code):
    monkeypatch.chdir(tmp_path)
    options = f"--name a --code {code} --data volume:home/data"
    objects = generate(tmp_path, ROOT / "examples/04_own_loop.py", options)
    assert not any(check_together([*objects.values()], program()))
    mounts = objects["Deployment/a-agent"].pods[0].containers[-1]["volumeMounts"]
    assert [each.get("readOnly") for each in mounts if each["mountPath"] == "/app"] == [None]
    folder = objects["Job/a-coordinator"].pods[0].containers[-1]["workingDir"]
    assert folder.startswith("/runs/")
    assert "kubectl cp a-fetch:/runs results" in (tmp_path / "README.md").read_text()
