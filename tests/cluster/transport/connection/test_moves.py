"""Every channel finds its run again, on a network that no packet can leave."""

import json
import shlex
import signal
import sys
import time
from pathlib import Path

import pytest

from benchmarks.testbed import Host, isolated_bed, why_not_isolated
from tests.cluster.transport.connection.both_ends import CHANNELS

pytestmark = [pytest.mark.processes, pytest.mark.slow]
PROGRAM = shlex.join([sys.executable, str(Path(__file__).with_name("both_ends.py"))])
DEADLINE_S = 90.0
NO_DISCOVERY = {"COTERIE_DISCOVERY": "off"}


@pytest.fixture
def bed():
    if why := why_not_isolated():
        pytest.skip(why)
    hosts = [Host(name, mbit=100, delay_s=0.01) for name in ("desk", "laptop", "other")]
    with isolated_bed(hosts) as made:
        yield made


def start_run(bed, host="*", env=None):
    run = bed.start("desk", f"{PROGRAM} run '{host}:7000'", env)
    return run, json.loads(run.expect(r"offer (.+)", DEADLINE_S)[1])


def start_agent(bed, offer, host="laptop", at="", env=None):
    endpoint = f"{at or bed.address_of('desk')}:7000"
    return bed.start(host, f"{PROGRAM} agent {shlex.join([endpoint, *offer])}", env)


def assert_works(agent, what=""):
    since_s = time.monotonic()
    for channel in CHANNELS:
        # The first response may have been under way before.
        twice = rf"(?ms)^{channel}\b.*^{channel}\b"
        assert agent.expect(twice, DEADLINE_S, since_s), f"{channel}\n{agent.text()[-2000:]}"
    print(f"{what}: all channels have responded twice after {time.monotonic() - since_s:.1f} s")


@pytest.mark.parametrize("listens_on_all", [True, False])
def test_either_side_may_move(bed, listens_on_all):
    _, offer = start_run(bed, "*" if listens_on_all else bed.address_of("desk"))
    agents = [start_agent(bed, offer, host) for host in ("laptop", "desk")]
    for moved in ([], ["laptop"], ["desk"], ["desk", "laptop"]):
        for host in moved:
            bed.move(host)
        for agent in agents:
            assert_works(agent, f"{moved} moved")


def test_the_run_is_found_by_its_name_or_by_an_address_that_it_has_told(bed):
    first = bed.address_of("desk")
    second = f"{first.rpartition('.')[0]}.200"
    device = bed.shell("desk", f"ip -o address show to {first}").split()[1]
    bed.shell("desk", f"ip address add {second}/32 dev {device}")
    bed.shell("other", f"echo '{second} desk.test' >> /etc/hosts")
    _, offer = start_run(bed, env=NO_DISCOVERY)
    told = start_agent(bed, offer, at=second, env=NO_DISCOVERY)
    named = start_agent(bed, offer, "other", "desk.test", NO_DISCOVERY)
    for agent in (told, named):
        assert_works(agent)
    bed.shell("desk", f"ip address del {second}/32 dev {device}")
    assert_works(told, "told")
    bed.move("desk")
    bed.shell("other", f"echo '{bed.address_of('desk')} desk.test' > /etc/hosts")
    assert_works(named, "named")
    names = {agent.expect(r"named (\S+)")[1] for agent in (told, named)}
    assert len(names) == 2, "both have the host name pi"


def test_an_agent_says_once_that_it_waits_and_ends_when_the_port_refuses(bed):
    run, offer = start_run(bed)
    agent = start_agent(bed, offer)
    assert_works(agent)
    bed.cut("laptop")
    assert run.expect("lost pi", DEADLINE_S)
    assert agent.expect("does not respond", DEADLINE_S)
    bed.mend("laptop")
    assert_works(agent, "mended")
    assert agent.text().count("does not respond") == 1
    run.process.kill()
    assert agent.expect("has ended or was killed", 2 * DEADLINE_S), agent.text()[-1500:]


def test_a_wrong_address_fails_although_the_run_is_advertised(bed):
    _, offer = start_run(bed)
    agent = start_agent(bed, offer, at=bed.address_of("other"))
    assert agent.expect("No coordinator that knows this key", DEADLINE_S), agent.text()


def test_a_busy_process_is_not_silent(bed):
    run, offer = start_run(bed)
    agent = start_agent(bed, offer)
    for busy in (agent, run):
        assert_works(agent)
        busy.process.send_signal(signal.SIGUSR1)
        assert busy.expect("idle", DEADLINE_S)
    assert_works(agent)
    assert "lost" not in run.text()
    assert "control 2" not in agent.text()
