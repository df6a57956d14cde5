from tests.support.deployments import generate, run_deploy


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
