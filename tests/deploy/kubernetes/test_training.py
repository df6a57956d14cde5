import pytest

from tests.support.deployments import JOB, generate


def test_agents_get_the_join_key_alone_and_nobody_else_reaches_them(deployment):
    objects = deployment("training")[1]
    volumes = objects["Deployment/digits-agent"].pods[0].spec["volumes"]
    assert [i["key"] for v in volumes if "secret" in v for i in v["secret"]["items"]] == [
        "join.key"
    ]
    policy = objects["NetworkPolicy/digits"].get("spec")
    assert policy["ingress"] == [{"from": [{"podSelector": policy["podSelector"]}]}]


@pytest.mark.parametrize(("deterministic", "awaited"), [("false", "1"), ("true", "3")])
def test_a_start_waits_for_as_few_as_possible(tmp_path, deterministic, awaited):
    options = f"--agents 3 --set strategy=all-reduce --set deterministic={deterministic}"
    args = generate(tmp_path, JOB, options)["Job/digits-coordinator"].pods[0].containers[0]["args"]
    assert args[args.index("--wait") + 1] == awaited


def test_the_address_of_guests_chooses_the_service(deployment):
    balancer, node = (deployment(c)[1]["Service/clinics"] for c in ("federation", "edge-training"))
    assert (balancer.get("spec.type"), balancer.get("spec.ports")[0]["port"]) == (
        "LoadBalancer",
        7443,
    )
    assert (node.get("spec.type"), node.get("spec.ports")[0]["nodePort"]) == ("NodePort", 30700)


def test_agents_have_as_long_to_save_as_the_coordinator(deployment):
    objects = deployment("training")[1]
    pods = [objects[name].pods[0] for name in ("Deployment/digits-agent", "Job/digits-coordinator")]
    assert [pod.spec["terminationGracePeriodSeconds"] for pod in pods] == [120, 120]
