from tests.support.deployments import RUN, generate


def test_a_claim_is_one_volume_and_users_text_is_not_expanded(tmp_path):
    options = "--code volume:home/src --weights volume:home/run --use 'classes=[$(A)]'"
    (pod,) = generate(tmp_path, RUN, options)["Deployment/digits-serve"].pods
    assert sum("persistentVolumeClaim" in volume for volume in pod.spec["volumes"]) == 1
    assert [m.get("subPath") for m in pod.containers[0]["volumeMounts"]][:2] == ["src", "run"]
    assert "classes=[$$(A)]" in pod.containers[0]["args"]
