def test_a_node_gets_nothing_of_the_owner_or_of_other_guests(deployment):
    objects = deployment("edge-training")[1]
    north, south = (objects[f"Secret/clinics-edge-{n}"].get("data") for n in ("north", "south"))
    assert north.keys() == {"north.guest.key", "token"}
    assert north["token"] not in (south["token"], objects["Secret/clinics-keys"].get("data.token"))
    assert objects["ConfigMap/clinics-guest-code"].get("data").keys() == {"diagnosis.py"}


def test_a_pod_stays_on_its_node_while_that_is_cut_off(deployment):
    (pod,) = deployment("edge-training")[1]["Deployment/clinics-edge-north"].pods
    assert pod.spec["nodeSelector"]["coterie/guest"] == "north"
    assert {"key": "node.kubernetes.io/unreachable", "operator": "Exists"} in pod.spec[
        "tolerations"
    ]
    assert {each["imagePullPolicy"] for each in pod.containers} == {"IfNotPresent"}
