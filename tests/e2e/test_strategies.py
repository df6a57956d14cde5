"""Each strategy gives the same result on four real processes as in the simulation.

It also sends as many bytes as it states. Both carry out the same orders of a scripted coordinator.
Legend of shape suffixes: N values of a vector, K those that are shared.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import SERVER, RoundReport
from coterie.config.job import Job
from coterie.engines.simulation import simulation
from coterie.runs.log.events import Summary
from coterie.sync import fragments
from coterie.sync.codecs import Codec, ErrorFeedback
from coterie.sync.strategy import Strategy
from coterie.training.job_setup import setup_from_job
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.snapshot import Snapshot
from coterie.types import BYTES_PER_VALUE, Layout, StepContext
from coterie.world import Device, Link, World
from tests.e2e.agent_group import AgentGroup, GroupRun
from tests.e2e.scripted_coordinator import NAMES, NUM_ROUNDS, ScriptedCoordinator
from tests.support.simulate import simulate as simulate_job

pytestmark = pytest.mark.processes

PEER_TO_PEER = [
    "all-reduce",
    "all-reduce-fp16",
    "all-reduce-int8",
    "chain(ErrorFeedback(Int8(16)), Reduce())",  # encoded in parts, and again after the sum
    "chain(Int4(16), Reduce(weighted=False))",
    "chain(ErrorFeedback(Stochastic(16)), Reduce())",
    "chain(ErrorFeedback(Sign(16)), Reduce())",
    "chain(ErrorFeedback(TopK(0.1)), Reduce())",
    "chain(ErrorFeedback(RandomK(0.1)), Reduce())",
    "power-sgd(2)",
    "chain(Reduce(Median()))",
    "chain(Reduce(weighted='score'))",
    "chain(Clip(0.5), Reduce())",
    "trimmed-mean(2)",
    "median(2)",
    "krum(2, 0)",
    "multi-krum(2, 0)",
    "centred-clip(2)",
    "affinity-mean(2)",
    "local-sgd(3)",
    "average(2)",
    "average-by-score(2)",
    "dylu(3)",
    "diloco(3)",
    "diloco-int8(3)",
    "chain(Every(3), ErrorFeedback(Int8(16)), Reduce(), Outer(0.7, 0.9, nesterov=True))",
    "sparse-loco(3)",
    "chain(Every(4, fragments=2), Reduce(), Outer(0.7))",
    "chain(Every(3, overlap=1), Reduce(), Outer(0.7, 0.9))",
    "streaming-diloco(8, 4, 1)",
    "gossip(2, 'ring')",
    "gossip(2, 'exponential')",
    "gossip(2, 'complete')",
    "noloco(2)",
    "fed-prox(3, 0.1)",
    "fed-nova(3)",
    "fed-adam(3)",
    "fed-yogi(3)",
    "hierarchical(3, 2)",
    "chain(Every(2), Islands((('ann', 'dan', 'cid'), ('bob',))), Reduce(), Outer(1.0))",
    "chain(Every(2), Only('0.*'), Reduce(), Outer(1.0))",
]
BY_SERVER = [
    "parameter-server",
    "chain(Every(2), ErrorFeedback(Int8(16)), Reduce(transport='server'), Outer(0.7, 0.9))",
    "chain(Every(2), Reduce(TrimmedMean(1), transport='server'), Outer(1.0))",
]
# No two runs of these are alike: a quorum depends on who is first, noise on chance.
RANDOM = [
    "parameter-server(3)",
    "dp-fedavg(2, 1.0, 0.5)",
    "chain(Every(2), Clip(1.0), Noise(0.5), Reduce(weighted=False), Outer(1.0))",
]
SYNCHRONOUS = [*PEER_TO_PEER, *BY_SERVER, *RANDOM]
ASYNCHRONOUS = [
    "asynchronous(2)",
    "delayed-nesterov(2, 3)",
    "chain(DyLU(2), ErrorFeedback(Int8(16)), Push(), Discount(0.5), Outer(1.0))",
]

Run = Callable[..., GroupRun]


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentGroup]:
    """Four agents in processes of their own."""
    with ExitStack() as stack:
        yield AgentGroup(tmp_path_factory.mktemp("agents"), stack)


@pytest.fixture(scope="module")
def run(agents: AgentGroup) -> Run:
    """Runs a strategy on real processes, once for all tests."""
    finished: dict[Any, GroupRun] = {}

    def run_once(strategy: str, members: tuple[str, ...] = NAMES) -> GroupRun:
        if (strategy, members) not in finished:
            finished[strategy, members] = agents.run(strategy, members)
        return finished[strategy, members]

    return run_once


def simulate(
    strategy: str, job: Job, patch: pytest.MonkeyPatch, members: tuple[str, ...] = NAMES
) -> dict[str, Snapshot]:
    """The state of each member after the same orders in the simulation."""
    coordinator = ScriptedCoordinator(strategy, members, job)
    patch.setattr(simulation, "Coordinator", lambda *_: coordinator)
    patch.setattr(simulation, "summary", lambda _: Summary(metrics={}, seconds=0.0))
    devices = tuple(Device(name, 0.01, 0.001, 1000) for name in members)
    hosts = (*members, "switch")
    links = tuple(Link(a, b, 0.001, 1e6) for a in members for b in hosts if a < b)
    world = World(devices, links, batch=1, num_train=1)
    result = simulate_job(job, setup_from_job(job, "cpu"), world)
    assert coordinator.run.is_done, f"{strategy} did not end: {coordinator.received[-9:]}"
    return {
        name: Snapshot(**unpack_state(pack_state(vars(result.workers[name].snapshot()))))
        for name in members
    }


def max_difference(left: Any, right: Any) -> float:
    """The largest difference between two memories; infinite if their structure differs."""
    if isinstance(left, Tensor):
        if left.shape != right.shape or left.dtype != right.dtype:
            return math.inf
        return float((left.double() - right.double()).abs().max()) if left.numel() else 0.0
    if isinstance(left, tuple):
        pairs = zip(left, right, strict=True)
        return max((max_difference(a, b) for a, b in pairs), default=0.0)
    return 0.0 if left == right else math.inf


def assert_same(real: dict[str, Snapshot], simulated: dict[str, Snapshot]) -> None:
    assert real.keys() == simulated.keys()
    for name, snapshot in real.items():
        assert snapshot.round == simulated[name].round
        torch.testing.assert_close(snapshot.agreed_N, simulated[name].agreed_N, rtol=0, atol=1e-6)
        assert max_difference(snapshot.memory, simulated[name].memory) <= 1e-6, name


def initial_parameters(job: Job) -> Tensor:
    task = setup_from_job(job, "cpu").task
    torch.manual_seed(job.seed)
    return torch.cat([p.detach().reshape(-1) for p in task.build().parameters()])


def reports_of(real: GroupRun, name: str) -> list[RoundReport]:
    received = real.coordinator.received
    return [m for sender, m in received if sender == name and isinstance(m, RoundReport)]


# -- synchronous strategies -----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [*PEER_TO_PEER, *BY_SERVER])
def test_four_processes_end_like_the_simulation(
    strategy: str, run: Run, agents: AgentGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshots = run(strategy).snapshots
    assert_same(snapshots, simulate(strategy, agents.job, monkeypatch))
    change_N = snapshots["ann"].agreed_N - initial_parameters(agents.job)
    assert float(change_N.abs().max()) > 1e-3, "nothing was learned"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", SYNCHRONOUS)
def test_members_end_with_the_same_bits_exactly_if_there_is_consensus(
    strategy: str, run: Run
) -> None:
    real = run(strategy)
    parsed, layout = real.coordinator.strategy, real.coordinator.layout
    shared = parsed.narrowed(layout)
    vectors = [fragments.take(s.agreed_N, layout, shared) for s in real.snapshots.values()]
    assert all(bool(vector_K.isfinite().all()) for vector_K in vectors)
    are_equal = [torch.equal(vector_K, vectors[0]) for vector_K in vectors[1:]]
    assert are_equal == [parsed.exchange.has_consensus] * 3
    if not parsed.exchange.has_consensus:
        spread = float((torch.stack(vectors) - torch.stack(vectors).mean(0)).abs().max())
        assert 0 < spread < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("strategy", SYNCHRONOUS)
def test_members_report_who_contributed_to_each_round(strategy: str, run: Run) -> None:
    """Short rounds are reported together; the contributors may differ from one to the next."""
    real = run(strategy)
    (block,) = real.coordinator.blocks()
    with_samples = [{n for n, k in leases.items() if k.num_samples} for leases in block.rounds]
    contributors = dict(enumerate(with_samples, start=1))
    if real.server is not None:
        assert real.server.group.contributors.keys() == contributors.keys()
        contributors = real.server.group.contributors
    for name in NAMES:
        reported = {
            number: set(report.cohort)
            for report in reports_of(real, name)
            for number in range(report.first_round, report.last_round + 1)
        }
        assert reported == contributors, name


def test_a_round_is_closed_by_its_quorum(run: Run) -> None:
    server = run("parameter-server(3)").server
    assert server is not None
    assert {len(names) for names in server.group.contributors.values()} == {3}


def test_weights_change_the_result(run: Run) -> None:
    kinds = ("chain(Reduce())", "chain(Reduce(weighted=False))", "chain(Reduce(weighted='score'))")
    results = [run(strategy).snapshots["ann"].agreed_N for strategy in kinds]
    differences = [float((a - b).abs().max()) for a, b in itertools.combinations(results, 2)]
    assert min(differences) > 1e-3


# -- asynchronous strategies ----------------------------------------------------------------------


@pytest.mark.parametrize("strategy", ASYNCHRONOUS)
def test_a_single_member_that_pushes_ends_like_the_simulation(
    strategy: str, run: Run, agents: AgentGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = ("cid",)
    simulated = simulate(strategy, agents.job, monkeypatch, members)
    assert_same(run(strategy, members).snapshots, simulated)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ASYNCHRONOUS)
def test_each_push_counts_once_and_is_reported_by_its_member(strategy: str, run: Run) -> None:
    real = run(strategy)
    blocks = real.coordinator.blocks()
    owners = {block.first_round: set(block.shares) for block in blocks}
    assert real.server is not None
    assert real.server.group.counted_versions == list(range(1, len(owners) + 1))
    assert real.server.async_params.version == len(owners)
    by_server = reports_of(real, SERVER)
    assert {report.first_round: set(report.cohort) for report in by_server} == owners
    assert len(by_server) == len(owners)
    for name in NAMES:
        reports = reports_of(real, name)
        rounds = [n for r in reports for n in range(r.first_round, r.last_round + 1)]
        assert sorted(rounds) == [n for n, names in owners.items() if names == {name}]
        assert {report.cohort for report in reports} == {(name,)}
        assert sum(report.num_samples for report in reports) == sum(
            leases[name].num_samples
            for block in blocks
            for leases in block.rounds
            if name in leases
        )


@pytest.mark.parametrize("strategy", ASYNCHRONOUS)
def test_the_last_member_to_push_holds_the_global_parameters(strategy: str, run: Run) -> None:
    real = run(strategy)
    assert real.server is not None
    global_params_N = real.server.async_params.params_N
    assert global_params_N is not None
    differences = [
        float((snapshot.agreed_N - global_params_N).abs().max())
        for snapshot in real.snapshots.values()
    ]
    # Compressed answers lack what the codec has left out so far.
    assert min(differences) <= (1e-2 if real.coordinator.strategy.pack else 0.0)


# -- bytes ----------------------------------------------------------------------------------------

STATUS_BYTES = 7 * 8  # with which members compare their state, once for each group


def bytes_in_parts(strategy: Strategy, size: int, block: int) -> int:
    """A part for each member and the part that one owns, each with a weight or alone."""
    block = math.lcm(block, 8)  # whole blocks, and whole bytes of codes
    owned = -(-size // (len(NAMES) * block)) * block
    codec = strategy.pack.codec if isinstance(strategy.pack, ErrorFeedback) else strategy.pack
    assert isinstance(codec, Codec)
    packet = codec.packet_bytes(owned)
    return len(NAMES) * (packet + BYTES_PER_VALUE) + packet


# By strategy: what one member sends in each round, with weights.
BYTES_PER_ROUND: dict[str, Callable[[Strategy, Layout], int]] = {
    "all-reduce": lambda s, k: s.num_bytes(k),
    "local-sgd(3)": lambda s, k: s.num_bytes(k) + len(NAMES) * BYTES_PER_VALUE,
    "chain(Every(2), Only('0.*'), Reduce(), Outer(1.0))": (
        lambda s, k: s.num_bytes(k) + len(NAMES) * BYTES_PER_VALUE
    ),
    "all-reduce-int8": lambda s, k: s.num_bytes(k) + BYTES_PER_VALUE,
    "all-reduce-fp16": lambda s, k: bytes_in_parts(s, k.size, 1),
    "chain(ErrorFeedback(TopK(0.1)), Reduce())": lambda s, k: s.num_bytes(k) + BYTES_PER_VALUE,
    "sparse-loco(3)": lambda s, k: s.num_bytes(k) + BYTES_PER_VALUE,
    "power-sgd(2)": lambda s, k: s.num_bytes(k) + len(NAMES) * BYTES_PER_VALUE,
    "affinity-mean(2)": lambda s, k: s.num_bytes(k) + BYTES_PER_VALUE,
    "chain(ErrorFeedback(Int8(16)), Reduce())": lambda s, k: bytes_in_parts(s, k.size, 16),
    "gossip(2, 'ring')": lambda s, k: 2 * (s.num_bytes(k) + BYTES_PER_VALUE),
    "gossip(2, 'exponential')": lambda s, k: s.num_bytes(k) + BYTES_PER_VALUE,
    "gossip(2, 'complete')": lambda s, k: 3 * (s.num_bytes(k) + BYTES_PER_VALUE),
    "noloco(2)": lambda s, k: s.num_bytes(k) + BYTES_PER_VALUE,
}


@pytest.mark.parametrize("strategy", BYTES_PER_ROUND)
def test_a_round_sends_the_bytes_that_the_strategy_states(strategy: str, run: Run) -> None:
    real = run(strategy)
    per_round = BYTES_PER_ROUND[strategy](real.coordinator.strategy, real.coordinator.layout)
    expected = {"peer-to-peer": STATUS_BYTES + NUM_ROUNDS * per_round, "server": 0}
    assert real.sent_bytes == dict.fromkeys(NAMES, expected)


def test_members_also_compare_parameters_of_which_no_value_was_drawn(run: Run) -> None:
    """Their gradient comes to zero, or there is none: each member says whether it has one."""
    real = run("chain(ErrorFeedback(RandomK(0.1)), Reduce())")
    strategy, layout = real.coordinator.strategy, real.coordinator.layout
    expected, ones_N = STATUS_BYTES, torch.ones(layout.size)
    for number in range(1, NUM_ROUNDS + 1):
        ctx = StepContext(round=number)
        drawn_N = strategy.sketch.scatter(strategy.sketch.select(ones_N, ctx), ones_N, ctx)
        num_empty = sum(not drawn_N[span].any() for _, span in layout.slices())
        expected += strategy.num_bytes(layout) + (len(NAMES) + num_empty) * BYTES_PER_VALUE
    assert real.sent_bytes == {name: {"peer-to-peer": expected, "server": 0} for name in NAMES}


def test_a_round_sends_one_fragment(run: Run) -> None:
    real = run("streaming-diloco(8, 4, 1)")
    strategy, layout = real.coordinator.strategy, real.coordinator.layout
    assert strategy.pack is not None
    packets = [
        strategy.pack.num_bytes(strategy.part(layout, number))
        for number in range(1, NUM_ROUNDS + 1)
    ]
    assert max(packets) == strategy.num_bytes(layout)
    expected = STATUS_BYTES + sum(packets) + NUM_ROUNDS * BYTES_PER_VALUE
    assert {sent["peer-to-peer"] for sent in real.sent_bytes.values()} == {expected}


def test_one_member_of_each_worker_group_sends_to_the_other_groups(run: Run) -> None:
    real = run("hierarchical(3, 2)")
    strategy, layout = real.coordinator.strategy, real.coordinator.layout
    (block,) = real.coordinator.blocks()
    model_bytes = 4 * layout.size
    for worker_group in strategy.worker_grouping.worker_groups(NAMES):
        steps = sum(max(leases[name].num_steps for name in worker_group) for leases in block.rounds)
        within = steps * (model_bytes + len(worker_group) * BYTES_PER_VALUE)
        within += NUM_ROUNDS * model_bytes
        flags = NUM_ROUNDS * 4 * len(NAMES)  # whether a member's step was not finite
        between = NUM_ROUNDS * (strategy.num_bytes(layout) + BYTES_PER_VALUE)
        for name in worker_group:
            expected = STATUS_BYTES + within + flags + (between if name == worker_group[0] else 0)
            assert real.sent_bytes[name]["peer-to-peer"] == expected


@pytest.mark.parametrize("strategy", BY_SERVER)
def test_the_server_transport_sends_little_beyond_the_payload(strategy: str, run: Run) -> None:
    """Each message has a header and some fields, and is acknowledged."""
    real = run(strategy)
    payload = real.coordinator.strategy.num_bytes(real.coordinator.layout)
    for sent in real.sent_bytes.values():
        assert sent["peer-to-peer"] == 0
        assert NUM_ROUNDS * payload < sent["server"] < NUM_ROUNDS * (payload + 600) + 1200
