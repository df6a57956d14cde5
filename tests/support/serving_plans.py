"""A chain of layers and a cluster for plans of serving."""

from __future__ import annotations

from coterie.config.cluster import (
    Cluster,
    ClusterLinks,
    LinkSpec,
    MachineSpec,
    PairLinkSpec,
    RequestStream,
)
from coterie.world import Layer

LAYER_BYTES = 50_000_000
# Each layer passes on a quarter of what it gets, as convolutions do.
CHAIN = tuple(Layer(f"l{i}", 1.0, LAYER_BYTES, 0.0, 400_000 / 4**i) for i in range(6))
SECONDS = {"camera": 0.9, "edge": 0.12, "cloud": 0.02}


def cluster(memory_gb=None, **requests):
    given = {"asked_by": "camera", "per_s": 0.4, "seconds": SECONDS, "in_bytes": 200_000}
    return Cluster(
        machines=[
            MachineSpec(name="camera", count=40, memory_gb=memory_gb),
            MachineSpec(name="edge", count=2, memory_gb=memory_gb),
            MachineSpec(name="cloud", memory_gb=memory_gb),
        ],
        links=ClusterLinks(
            default=LinkSpec(mbit_per_s=50, latency_ms=40),
            between=[PairLinkSpec(a="camera", b="edge", mbit_per_s=100, latency_ms=2)],
        ),
        requests=RequestStream(**{**given, **requests}),
    )
