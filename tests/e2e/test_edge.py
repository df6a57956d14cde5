import socket

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_an_edge_agent_comes_first_and_outlasts_its_federation(desk):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    federated = {"federation": {"guests": ["ann"]}, "until": {"rounds": 2}, "listen": address}
    job = desk.job(strategy=None, agents=None, **federated)
    assert desk.run("keys", "keys", "--job", job).code == 0
    own = ("--key", "keys/ann.guest.key", "--data", "shop:samples", "--yes")
    edge = desk.start("join", address, *own, "--edge", desk.runs / "ann")
    for num_rounds in (2, 2, 4):
        until = f"until.rounds={num_rounds}"
        done = desk.run("federate", job, "--keys", "keys", "--continue", "--set", until)
        assert done.code == 0, done.err
    assert [event["round"] for event in desk.events() if event["kind"] == "round"] == [1, 2, 3, 4]
    assert sum(event["kind"] == "run" for event in desk.events()) == 2
    edge.terminate()
    assert desk.finish(edge).out.count("The federation has ended") == 2
