"""Cluster files become worlds, and invalid ones are refused."""

from __future__ import annotations

from itertools import combinations
from pathlib import Path

import pytest

from coterie.config.cluster import (
    Cluster,
    ClusterLinks,
    JobStepCost,
    LinkSpec,
    MachineSpec,
    load_cluster,
)
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError
from coterie.sync import recipes
from coterie.types import Layout

PLAIN = "machines: [{name: pc, count: 2, overhead_ms: 10, per_sample_ms: 1}]\n"
LINKED = PLAIN + "links: {default: {mbit_per_s: 80, latency_ms: 2}}\n"
SITES = """\
machines:
  - {name: pc, count: 2, overhead_ms: 10, per_sample_ms: 1, site: home}
  - {name: srv, overhead_ms: 1, per_sample_ms: 0.1, uplink: {mbit_per_s: 40, latency_ms: 3}}
  - {name: pi, overhead_ms: 50, per_sample_ms: 9, uplink: {mbit_per_s: 8, latency_ms: 20}}
links:
  inside: {mbit_per_s: 800}
  default: {mbit_per_s: 80, latency_ms: 2}
  between: [{a: pi, b: srv, mbit_per_s: 16, latency_ms: 1}]
requests: {asked_by: pi, per_s: 1, seconds: {pi: 1, srv: 0.1}}
"""


def cluster(text: str) -> Cluster:
    return Cluster.model_validate(read_yaml(text, "cluster.yaml"))


def test_the_most_specific_link_applies() -> None:
    world = cluster(SITES).world(batch=8, num_train=100, num_values=10)
    links = {(k.a, k.b): (k.bytes_per_s / 125_000, round(1e3 * k.latency_s)) for k in world.links}
    assert links == {
        ("pc-1", "pc-2"): (800, 0),  # inside a site
        ("pc-1", "srv"): (40, 5),  # the default, over one uplink
        ("pc-2", "srv"): (40, 5),
        ("pc-1", "pi"): (8, 22),
        ("pc-2", "pi"): (8, 22),
        ("pi", "srv"): (16, 1),  # between these two, without uplinks
    }


def test_machines_behind_nat_are_reachable_only_from_their_site() -> None:
    text = SITES.replace("site: home}", "site: home, behind_nat: true}")
    world = cluster(text).world(batch=8, num_train=100, num_values=10)
    assert world.cut_off == (("pc-1", "pi"), ("pc-1", "srv"), ("pc-2", "pi"), ("pc-2", "srv"))
    assert cluster(SITES).world(batch=8, num_train=100, num_values=10).cut_off == ()


def test_representative_links_give_the_same_prices() -> None:
    text = SITES.replace("count: 2", "count: 30").replace("name: pi,", "name: pi, count: 4,")
    described = cluster(text)
    few = described.world(8, 100, 10)
    pairs = [
        described.links_among(pair)[0]
        for pair in combinations((device.name for device in few.devices), 2)
    ]
    assert len(few.links) < len(pairs) / 4
    layout = Layout(("w",), ((1_000,),))
    for strategy in (recipes.all_reduce(), recipes.diloco_int8(16)):
        prices = {strategy.price(layout, len(few.devices), k) for k in (few.links, tuple(pairs))}
        assert len(prices) == 1


@pytest.mark.parametrize("speed", [0.5, 1.0, 4.0])
def test_a_speed_divides_the_measured_step(speed: float) -> None:
    described = cluster(f"machines: [{{name: pc, speed: {speed}, fails_every_h: 2}}]")
    (device,) = described.world(8, 100, 10, JobStepCost(0.25, 0.5)).devices
    assert (device.overhead_s, device.per_sample_s) == (0.25 / speed, 0.5 / speed)
    assert device.failures_per_s == 1 / 7200


def test_memory_limits_the_batch() -> None:
    described = cluster(PLAIN.replace("count: 2", "memory_gb: 1"))
    (device,) = described.world(8, 100, 10_000_000, JobStepCost(0, 1, bytes_per_sample=1e7)).devices
    assert device.max_batch == int((0.8e9 - 160e6) / 1e7)


def test_the_number_of_machines_can_be_changed() -> None:
    described = cluster(SITES)
    more, none = described.with_count("pi", 2), described.with_count("pi", 0)
    assert more is not None
    assert none is not None
    assert (more.num_machines, none.num_machines) == (5, 3)
    assert none.links.between == []
    assert (more.requests, none.requests) == (described.requests, None)
    assert cluster(PLAIN.replace("count: 2, ", "")).with_count("pc", 0) is None


def test_a_world_can_contain_some_of_the_machines() -> None:
    described = cluster(SITES)
    some = described.world(8, 100, 10, among=("srv", "pc-2"))
    assert some == described.world(8, 100, 10).subset(("pc-2", "srv"))
    assert described.count_kinds(("srv", "pc-2", "pc-1")) == (("pc", 2), ("srv", 1))


def test_a_job_is_selected_by_name() -> None:
    described = cluster(LINKED + "tasks: {cats: {samples: 9, priority: 2}, dogs: {}}")
    assert described.for_job("cats").task.samples == 9
    with pytest.raises(JobError, match=r"The job cat is missing .* lists cats, dogs\."):
        described.for_job("cat")


def test_each_described_link_is_made_faster_once() -> None:
    faster = dict(cluster(SITES).with_faster_links(10))
    assert list(faster) == [
        "links.default",
        "links.inside",
        "the link of pi and srv",
        "the uplink of srv",
        "the uplink of pi",
    ]
    assert faster["the link of pi and srv"].links.between[0].mbit_per_s == 160


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("machines: []", "`machines` must have at least 1 item, but is []"),
        ("machine: []", "'machine' in the cluster. Did you mean 'machines'?"),
        (LINKED.replace("count", "cuont"), "key 'cuont' in `machines.0`. Did you mean"),
        (LINKED.replace("per_sample_ms: 1", "per_sample_ms: 0"), "greater than 0, but is 0"),
        (LINKED.replace("overhead_ms: 10, per_sample_ms: 1", "speed: 0"), "but is 0. Correct it"),
        (LINKED.replace("overhead_ms: 10", "speed: 1"), "has both `speed` and step times"),
        (LINKED.replace(", per_sample_ms: 1", ""), "has `overhead_ms` but no `per_sample_ms`"),
        (LINKED.replace("count: 2", "count: 0"), "`machines.0.count` must be greater than or"),
        (LINKED.replace("count: 2", "site: home"), "the site home, but `links.inside` is missing"),
        (PLAIN, "no link between pc and pc. Add `links.default`"),
        (
            LINKED.replace("80", "-1"),
            "`links.default.mbit_per_s` must be greater than 0, but is -1",
        ),
        (SITES.replace("name: pi", "name: srv"), "srv occurs twice"),
        (SITES.replace("name: srv", "name: pc-1"), "pc-1 occurs twice"),
        (SITES.replace("a: pi", "a: phone"), "unknown machine 'phone'. Use one of pc, srv, pi"),
        (LINKED + "task: {parameters: 1.5}", "must be a whole number, not 1.5"),
        (LINKED + "tasks: {cats: {priority: -1}}", "`tasks.cats.priority` must be greater than or"),
        (LINKED + "tasks: {cats: {}, cats: {}}", "the key 'cats' twice"),
        (LINKED + "task: {samples: 9}\ntasks: {cats: {}}", "`task` and `tasks` cannot both be set"),
        (
            LINKED + "requests: {asked_by: pi, per_s: 1, seconds: 1}",
            "`requests.asked_by` names the unknown machine",
        ),
        (
            LINKED + "requests: {asked_by: pc, per_s: 1, seconds: {pi: 1}}",
            "unknown machine 'pi'. Use one",
        ),
        (
            LINKED + "requests: {asked_by: pc, per_s: 1, seconds: 0}",
            "0 or a mapping, but is 0. Correct",
        ),
        ("- pc", "cluster file must be a mapping of keys to values, not ['pc']"),
    ],
)
def test_invalid_files_are_refused(text: str, message: str, tmp_path: Path) -> None:
    path = tmp_path / "cluster.yaml"
    path.write_text(text)
    with pytest.raises(JobError) as refusal:
        load_cluster(path)
    assert str(refusal.value).startswith(f"{path}: ")
    assert message in str(refusal.value)


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(JobError, match=r"Cannot read the cluster file .*absent"):
        load_cluster(tmp_path / "absent.yaml")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "machines: [{name: pc, speed: 2}]",
            "`speed` of pc is relative to a measured step",
        ),
        ("machines: [{name: pc}]", "The speed of pc is unknown"),
        (PLAIN.replace("count: 2", "memory_gb: 0.001"), "Its 1,000,000 parameters .* machine, pc,"),
    ],
)
def test_clusters_that_cannot_run_the_job_are_refused(text: str, message: str) -> None:
    with pytest.raises(JobError, match=message):
        cluster(text).world(8, 100, 1_000_000)


def test_a_single_machine_needs_no_link() -> None:
    alone = Cluster(machines=[MachineSpec(name="pc", speed=1)], links=ClusterLinks())
    assert alone.world(8, 100, 10, JobStepCost(0, 1)).links == ()
    assert LinkSpec(mbit_per_s=8).faster(10).mbit_per_s == 80
