"""Decides which machines of a described cluster serve which fraction of its requests.

A request takes 2 · latency + bytes / bandwidth on the network, plus the machine's inference time.
Data from other machines is fetched sequentially. Machines and links each handle one request at a
time. Requests queue at the slower of the two, and the other adds a constant delay.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coterie.capacity.variants import Variant, evaluate_variants
from coterie.config.cluster import Cluster, LinkSpec, MachineSpec, RequestStream
from coterie.errors import JobError
from coterie.planner.placement.offloading import Offloading, ServingSite, expected_s, offload
from coterie.runs.log.event_text import format_duration, format_number
from coterie.runs.log.plan_text import capitalize


@dataclass(frozen=True)
class ServingMachines:
    """One kind of machine that can serve requests."""

    kind: str
    num_machines: int
    answer_s: float
    transfer_s: float  # for the request, the response and data from other machines
    site: ServingSite  # where requests queue: at the machines, or at the links to them

    @property
    def capacity_per_s(self) -> float:
        """The most requests per second that these machines can serve."""
        return self.site.num_sites * self.site.served_per_s

    @property
    def is_link_bound(self) -> bool:
        """Whether requests queue at the links rather than at the machines."""
        return self.site.name != self.kind


@dataclass(frozen=True)
class RequestPlacement:
    """The fraction of the requests for each kind of machine, with alternatives and variants."""

    requests: RequestStream
    num_clients: int
    servers: tuple[ServingMachines, ...]
    fractions: Mapping[str, float]  # by kind
    expected_s: float  # of a request, waiting included
    no_load_s: float  # without waiting
    rejected: tuple[Variant, ...]  # other ways to distribute the requests
    machine_variants: tuple[Variant, ...]  # with one machine more or less of each kind

    @property
    def requests_per_s(self) -> float:
        """The total request rate of all clients."""
        return self.num_clients * self.requests.per_s

    def utilization(self, server: ServingMachines) -> float:
        """Return the fraction of time in which these machines, or their links, are busy."""
        return self.requests_per_s * self.fractions[server.kind] / server.capacity_per_s

    def as_dict(self) -> dict[str, Any]:
        """Return the fields of the JSON output."""
        return {
            "asked_per_s": self.requests_per_s,
            "expected_s": self.expected_s,
            "no_load_s": self.no_load_s,
            "places": {
                server.kind: {
                    "machines": server.num_machines,
                    "part": self.fractions[server.kind],
                    "busy": self.utilization(server),
                    "answer_s": server.answer_s,
                    "moving_s": server.transfer_s,
                    "most_per_s": server.capacity_per_s,
                    "waits_for": "roads" if server.is_link_bound else "machines",
                }
                for server in self.servers
            },
            "rejected": [variant.as_dict("expected_s") for variant in self.rejected],
            "machines": [variant.as_dict("expected_s") for variant in self.machine_variants],
        }


def place_requests(cluster: Cluster) -> RequestPlacement:
    """Distribute the requests among the kinds of machines to minimise the mean response time.

    Raises JobError if the cluster describes no requests, if they exceed the total capacity, or if
    an inference time is unknown.

    >>> from coterie.config.cluster import ClusterLinks, LinkSpec
    >>> machines = [MachineSpec(name="camera", count=2), MachineSpec(name="cloud")]
    >>> seconds = {"camera": 0.4, "cloud": 0.01}
    >>> requests = RequestStream(asked_by="camera", per_s=2, seconds=seconds)
    >>> links = ClusterLinks(default=LinkSpec(mbit_per_s=10, latency_ms=100))
    >>> placement = place_requests(Cluster(machines=machines, links=links, requests=requests))
    >>> placement.fractions, round(placement.expected_s, 3)
    ({'camera': 0.0, 'cloud': 1.0}, 0.21)
    """
    requests = requests_of(cluster)
    num_clients, servers, best = _best_offloading(cluster, requests)

    def evaluate(what: str, other: Cluster) -> Variant:
        return _compare(what, _best_offloading(other, requests_of(other))[-1].expected_s, best)

    return RequestPlacement(
        requests=requests,
        num_clients=num_clients,
        servers=servers,
        fractions={server.kind: best.fractions[server.site.name] for server in servers},
        expected_s=best.expected_s,
        no_load_s=best.no_load_s,
        rejected=tuple(_alternatives(servers, num_clients * requests.per_s, best)),
        machine_variants=evaluate_variants(cluster.one_more_or_less(), evaluate),
    )


def answer_times_s(cluster: Cluster) -> dict[str, float]:
    """Return the inference time on each kind of machine that can serve requests."""
    requests = requests_of(cluster)
    times_s = {kind.name: _answer_s(requests, kind) for kind in cluster.machines}
    return {name: seconds for name, seconds in times_s.items() if seconds is not None}


def requests_of(cluster: Cluster) -> RequestStream:
    """Return the requests that a cluster file describes, or raise JobError."""
    if cluster.requests is None:
        raise JobError(
            "The cluster file describes no requests. Under `requests`, set the machines that "
            "send them (`asked_by`), their rate (`per_s`) and the inference time (`seconds`)."
        )
    return cluster.requests


def _compare(what: str, expected_s: float, best: Offloading) -> Variant:
    return Variant(what, expected_s, expected_s / best.expected_s - 1)


def _best_offloading(
    cluster: Cluster, requests: RequestStream
) -> tuple[int, tuple[ServingMachines, ...], Offloading]:
    """Return the number of clients, the serving machines and the best distribution of requests."""
    client = next(kind for kind in cluster.machines if kind.name == requests.asked_by)
    servers = tuple(_servers(cluster, client, requests))
    requests_per_s = client.count * requests.per_s
    _check_capacity(servers, requests_per_s)
    return client.count, servers, offload([server.site for server in servers], requests_per_s)


def _servers(
    cluster: Cluster, client: MachineSpec, requests: RequestStream
) -> Iterator[ServingMachines]:
    num_bytes = requests.in_bytes + requests.out_bytes
    for kind in cluster.machines:
        seconds = _answer_s(requests, kind)
        if seconds is None:
            continue
        fetched_s = math.fsum(_fetch_times_s(cluster, kind, requests))
        if kind is client:  # each client serves its own requests
            own_site = ServingSite(kind.name, 1 / seconds, fetched_s, kind.count)
            yield ServingMachines(kind.name, kind.count, seconds, fetched_s, own_site)
            continue
        link = cluster.link_between(client, kind)
        num_links = min(client.count, kind.count)
        transfer_s, delay_s = _transfer_s(link, num_bytes), _round_trip_s(link) + fetched_s
        if transfer_s * kind.count > seconds * num_links:
            name = f"links to {kind.name}"
            site = ServingSite(name, 1 / transfer_s, delay_s + seconds, num_links)
        else:
            site = ServingSite(kind.name, 1 / seconds, delay_s + transfer_s, kind.count)
        yield ServingMachines(kind.name, kind.count, seconds, delay_s + transfer_s, site)


def _fetch_times_s(cluster: Cluster, kind: MachineSpec, requests: RequestStream) -> Iterator[float]:
    """Yield the seconds to fetch a request's data from each other kind of machine."""
    for other in cluster.machines:
        if other is not kind and (num_bytes := requests.needs.get(other.name)):
            link = cluster.link_between(other, kind)
            yield _round_trip_s(link) + _transfer_s(link, num_bytes)


def _round_trip_s(link: LinkSpec) -> float:
    return 2 * link.latency_ms / 1e3


def _transfer_s(link: LinkSpec, num_bytes: float) -> float:
    return 8 * num_bytes / (link.mbit_per_s * 1e6)


def _answer_s(requests: RequestStream, kind: MachineSpec) -> float | None:
    """Return the inference time on a kind of machine, or None if it serves no requests."""
    if isinstance(requests.seconds, dict):
        return requests.seconds.get(kind.name)
    if kind.speed is None:
        raise JobError(
            f"{kind.name} has no `speed`, which is needed to scale `requests.seconds`. Set its "
            "speed, or give the time of each kind of machine under `requests.seconds`."
        )
    return requests.seconds / kind.speed


def _check_capacity(servers: Sequence[ServingMachines], requests_per_s: float) -> None:
    capacity_per_s = sum(server.capacity_per_s for server in servers)
    if requests_per_s >= capacity_per_s:
        listed = ", ".join(
            f"{server.kind} {format_number(server.capacity_per_s)}" for server in servers
        )
        raise JobError(
            f"The machines can serve {format_number(capacity_per_s)} requests per second "
            f"({listed}), which is not enough for {format_number(requests_per_s)}. Add machines, "
            "or send fewer requests."
        )


def _alternatives(
    servers: Sequence[ServingMachines], requests_per_s: float, best: Offloading
) -> Iterator[Variant]:
    """Predict sending all requests to one kind of machine, or to all in proportion to capacity."""
    if len(servers) == 1:
        return
    for server in servers:
        what = f"all on {server.kind}"
        if requests_per_s < server.capacity_per_s:
            yield _compare(what, offload([server.site], requests_per_s).expected_s, best)
        else:
            capacity_text = format_number(server.capacity_per_s)
            reason = f"it serves at most {capacity_text} requests per second"
            yield Variant(what, None, refused=reason)
    sites = [server.site for server in servers]
    capacity_per_s = sum(server.capacity_per_s for server in servers)
    fractions = {server.site.name: server.capacity_per_s / capacity_per_s for server in servers}
    mean_s = expected_s(sites, fractions, requests_per_s)
    yield _compare("each kind in proportion to its capacity", mean_s, best)


def describe_placement(placement: RequestPlacement) -> Iterator[str]:
    """Yield the lines that describe a placement."""
    requests = placement.requests
    num_clients = placement.num_clients
    clients = f"{num_clients:,} × {requests.asked_by}" if num_clients > 1 else requests.asked_by
    yield (
        f"Requests: {format_number(placement.requests_per_s)} per second from {clients}, with "
        f"{requests.in_bytes:,.0f} bytes per request and {requests.out_bytes:,.0f} per response."
    )
    yield from (_describe_server(server) for server in placement.servers)
    used_servers = [server for server in placement.servers if placement.fractions[server.kind] > 0]
    shares_text = ", ".join(
        f"{server.kind} {_format_percent(placement.fractions[server.kind])}"
        for server in used_servers
    )
    yield (
        f"Chosen: {shares_text}. A request is predicted to take "
        f"{format_duration(placement.expected_s)}, or {format_duration(placement.no_load_s)} "
        "without queueing."
    )
    fastest = min(placement.servers, key=lambda server: server.site.unloaded_s)
    yield (
        f"Because: {fastest.kind} is the fastest without load, at "
        f"{format_duration(fastest.site.unloaded_s)} per request."
    )
    for server in used_servers:
        subject = f"the links to {server.kind} are" if server.is_link_bound else f"{server.kind} is"
        percent = _format_percent(placement.utilization(server))
        yield f"Because: {subject} busy {percent} of the time."
    for server in placement.servers:
        if server not in used_servers:
            yield f"Because: {server.kind} is unused, since it would raise the mean response time."
    for variant in placement.rejected:
        yield f"Rejected: {variant.what}: {variant.describe(_describe_time)}."
    for variant in placement.machine_variants:
        yield f"{capitalize(variant.what)}: {variant.describe(_describe_time)}."


def _describe_server(server: ServingMachines) -> str:
    transfer = (
        f" plus {format_duration(server.transfer_s)} of transfer" if server.transfer_s else ""
    )
    limit = ", limited by its links" if server.is_link_bound else ""
    return (
        f"Estimated: {server.kind} takes {format_duration(server.answer_s)} per "
        f"request{transfer}, and serves at most {format_number(server.capacity_per_s)} per "
        f"second{limit}."
    )


def _describe_time(variant: Variant) -> str:
    gain = variant.gain or 0.0
    comparison = "slower" if gain > 0 else "faster"
    return f"{format_duration(variant.value)} per request, {abs(gain):.0%} {comparison}"


def _format_percent(fraction: float) -> str:
    """Format a fraction as a percentage, with more digits if it is small.

    >>> _format_percent(0.25), _format_percent(0.0004)
    ('25%', '0.04%')
    """
    return f"{100 * fraction:.{0 if fraction >= 0.1 else 2 if fraction < 0.01 else 1}f}%"
