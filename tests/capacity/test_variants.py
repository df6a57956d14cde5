"""Variants of a cluster are evaluated one by one, and impossible ones have a reason."""

from __future__ import annotations

from coterie.capacity.variants import Variant, evaluate_variants
from coterie.config.cluster import Cluster, ClusterLinks, LinkSpec, MachineSpec
from coterie.errors import JobError

LAN = ClusterLinks(default=LinkSpec(mbit_per_s=100))
ALONE = Cluster(machines=[MachineSpec(name="pc", speed=1)], links=LAN)


def test_impossible_variants_have_a_reason() -> None:
    def evaluate(what: str, cluster: Cluster) -> Variant:
        if cluster.num_machines > 1:
            raise JobError("expected one machine, found two; remove one")
        return Variant(what, 1.0, 0.0)

    same, more, less = evaluate_variants(
        [
            ("the same", lambda: ALONE),
            ("one more", lambda: ALONE.with_count("pc", 2)),
            ("one less", lambda: ALONE.with_count("pc", 0)),
        ],
        evaluate,
    )
    assert same == Variant("the same", 1.0, 0.0)
    assert (more.value, more.refused[:20]) == (None, "expected one machine")
    assert less.describe(str) == "impossible: no machine would be left"
