import base64
import re
import shutil

import pytest

from tests.support.deployments import ROOT, generate, run_deploy

ORDERS = ROOT / "tests/compat/version_4/orders/orders.yaml"


def script_with(folder, text):
    (folder / "nets").mkdir(exist_ok=True)
    (folder / "nets/small.py").write_text(text)
    (folder / "train.py").write_text("import nets.small\n")
    return folder / "train.py"


def test_packages_keep_their_folders_and_changed_code_restarts_pods(tmp_path):
    old, new = (generate(tmp_path / "out", script_with(tmp_path, f"a = {n}\n")) for n in (1, 2))
    (pod,), texts = new["Deployment/train-agent"].pods, new["ConfigMap/train-code"].get("data")
    files = {i["path"]: texts[i["key"]] for i in pod.spec["volumes"][0]["configMap"]["items"]}
    assert files == {"nets/small.py": "a = 2\n", "train.py": "import nets.small\n"}
    assert pod.template != old["Deployment/train-agent"].pods[0].template


def test_code_that_kubectl_could_not_apply_is_refused(tmp_path):
    script = script_with(tmp_path, "#" + ">" * 50_000)
    done = run_deploy("kubernetes", script, "--out", tmp_path / "out", "--memory=1Gi")
    assert "--code image" in done.output
    assert not (tmp_path / "out").exists()


def table_job(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return shutil.copy(ORDERS, folder)


def test_small_data_files_reach_the_coordinator_and_the_agents(tmp_path):
    files = {"销售/a.csv": "价格\r\n".encode("gb18030"), "销售/b.csv": b"1", "book.xlsx": b"\0\xff"}
    options = "--set 'task.train=销售/*.csv' --set 'task.test=book.xlsx#May'"
    objects = generate(tmp_path / "out", table_job(tmp_path, files), options)
    stored = objects["ConfigMap/orders-code"].get("binaryData")
    for name in ("Job/orders-coordinator", "Deployment/orders-agent"):
        (volume,) = [v for v in objects[name].pods[0].spec["volumes"] if v["name"] == "code"]
        items = volume["configMap"]["items"]
        assert {item["path"]: base64.b64decode(stored[item["key"]]) for item in items} == files


@pytest.mark.parametrize(
    ("name", "file", "num_bytes"),
    [
        ("big.csv", "big.csv", 180_001),
        ("parts", "parts/a.txt", 1 << 20),
    ],
)
def test_other_data_is_refused_with_options_that_work(tmp_path, name, file, num_bytes):
    (folder := tmp_path / "job").mkdir()
    job = table_job(folder, {file: bytes(num_bytes)})
    options = f"--set=task.train={name}", "--memory=1Gi", "--image=team/own:1"
    done = run_deploy("kubernetes", job, "--out", tmp_path / "out", *options)
    assert done.exit_code == 2
    assert not (tmp_path / "out").exists()
    assert f"`task.train` names {name}" in done.output
    assert "--code image" in done.output
    example = re.search(r"for example: (.*?)\. If", done.output)[1]
    objects = generate(tmp_path / "out", job, example.replace("CLAIM", "sets"))
    assert "train: /data/" in objects["ConfigMap/orders-job"].get("data")["job.yaml"]


def test_large_data_goes_into_the_default_image(tmp_path):
    job = table_job(tmp_path, {"big.csv": bytes(180_001)})
    generate(tmp_path / "out", job, "--set task.train=big.csv")
    assert '"big.csv"' in (tmp_path / "out/image/Containerfile").read_text()


def test_large_data_may_be_in_the_image_that_the_user_names(tmp_path):
    job = table_job(tmp_path, {"big.csv": bytes(180_001)})
    options = "--set task.train=big.csv --image team/own:1 --data image"
    objects = generate(tmp_path / "out", job, options)
    assert "ConfigMap/orders-code" not in objects  # It would hide the image's folder.


def test_a_small_folder_of_parts_reaches_the_pods(tmp_path):
    parts = {f"sales/year={year}/part-0.csv": b"a\n1\n" for year in (2025, 2026)}
    job = table_job(tmp_path, parts | {"sales/_SUCCESS": b""})
    objects = generate(tmp_path / "out", job, "--set task.train=sales")
    (volume,) = [
        v for v in objects["Job/orders-coordinator"].pods[0].spec["volumes"] if v["name"] == "code"
    ]
    assert [item["path"] for item in volume["configMap"]["items"]] == [*parts]


def test_possible_inputs_reach_the_pods_unless_the_user_declines(tmp_path):
    table_job(tmp_path, {"data/a.csv": b"", "nets/sizes.json": b"", ".env": b"", "other.py": b""})
    script, out = script_with(tmp_path, ""), tmp_path / "out"
    done = run_deploy("kubernetes", script, "--out", out, "--memory=1Gi", "--image=team/own:1")
    assert done.exit_code == 2
    assert "The pods would lack data, nets/sizes.json. Pass" in done.output
    assert "ConfigMap/train-code" not in generate(out, script)
    assert '"/app/data/"' in (out / "image/Containerfile").read_text()
    assert "ConfigMap/train-code" in generate(out, script, "--code files")


def test_a_script_in_a_subfolder_keeps_the_working_folder(tmp_path, monkeypatch):
    table_job(tmp_path, {"scripts/a.py": b"import lib", "lib.py": b"", "conf/b.yaml": b""})
    monkeypatch.chdir(tmp_path)
    objects = generate(out := tmp_path / "out", "scripts/a.py", "--code files")
    assert objects["ConfigMap/a-code"].get("data").keys() == {"scripts.a.py", "lib.py"}
    assert "root: /app/scripts\n" in objects["ConfigMap/a-job"].get("data")["job.yaml"]
    generate(out, "scripts/a.py", "-- --config conf/b.yaml")
    assert '"/app/conf/"' in (out / "image/Containerfile").read_text()


def test_a_file_of_another_working_folder_is_refused(tmp_path, monkeypatch):
    table_job(tmp_path, {"scripts/a.py": b"", "work/b.yaml": b""})
    monkeypatch.chdir(tmp_path / "work")
    done = run_deploy("kubernetes", "../scripts/a.py", "--out=out", "--memory=1Gi", "b.yaml")
    assert (done.exit_code, "would not find b.yaml" in done.output) == (2, True)
