"""`coterie serve` with replicas of its own and a machine that joins, as users start them."""

from __future__ import annotations

import re
import signal
import time

import pytest

from tests.support.served_run import infer, make_run, save_weights

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("stages", "own_name"), [(1, "replica-0"), pytest.param(2, "stage-0", marks=pytest.mark.long)]
)
def test_a_machine_that_joins_answers_with_the_newest_weights(desk, stages, own_name):
    run = make_run(desk.runs)
    serving = ("--port", 0, "--listen", "127.0.0.1:0", "--stages", stages, "--runs", desk.runs)
    server = desk.start("serve", "double", *serving)
    url = desk.await_event(lambda e: e["kind"] == "run", "serve-double")["url"]
    told = next(line for line in server.stdout if "coterie join" in line)
    endpoint, key = re.search(r"coterie join (\S+) --key '?([^'\s]+)", told).groups()
    helper = desk.start("join", endpoint, "--key", key, "--name", "helper")
    desk.await_event(
        lambda e: "helper" in e.get("member", "") and e["state"] == "ready", "serve-double"
    )

    (own,) = [p for p in desk.processes() if p.cmdline()[-1] == own_name]
    own.kill()  # the other replica answers; for a stage, the request waits until it is back
    assert infer(url) == [2, 4]
    save_weights(run, 3)
    while infer(url) != [3, 6]:
        time.sleep(0.1)

    server.send_signal(signal.SIGTERM)
    assert desk.finish(server).code == 0
    ended = desk.finish(helper)
    assert (ended.code, ended.out.splitlines()[-1]) == (0, "the server has ended")
    assert not desk.await_empty()
