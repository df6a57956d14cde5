from tests.support.deployments import ROOT


def test_a_cluster_asks_for_a_token_and_names_the_version_of_the_image(deployment):
    spec = deployment("ray-cluster")[1]["RayCluster/digits"].get("spec")
    assert spec["authOptions"] == {"mode": "token"}
    assert f"\nray=={spec['rayVersion']}\n" in (ROOT / "constraints.txt").read_text()
