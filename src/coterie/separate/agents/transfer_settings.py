"""Builds transfer methods and acceptance rules from the knowledge section of a job."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping

import torch

from coterie.config.knowledge import KnowledgeSettings
from coterie.errors import JobError, KnowledgeUpdateError
from coterie.knowledge.acceptance import AcceptAll, AcceptanceTest
from coterie.knowledge.distillation import FeatureDistillation, LabelDistillation, SharedInputs
from coterie.knowledge.exchange import ExchangeSettings
from coterie.knowledge.experience_sharing import SampleSharing, TransitionSharing
from coterie.knowledge.fusion import AlphaPolicy, LearnedAlpha, ParameterFusion
from coterie.knowledge.knowledge_update import Packing
from coterie.knowledge.policy_distillation import PolicyDistillation
from coterie.knowledge.prototype_sharing import PrototypeSharing
from coterie.knowledge.table_fusion import TableFusion
from coterie.knowledge.transfer_method import TransferMethod
from coterie.knowledge.update_store import ReceivedUpdates, UpdateStore
from coterie.separate.agents.update_store import topic_of
from coterie.sync.codecs import Bf16, Codec, Fp16, Int4, Int8, TopK
from coterie.tasks.building.references import instantiate
from coterie.tasks.datasets.samples import batches, extract_inputs, resolve_dataset

SHARE_PATTERNS = {"auto": "trunk.*", "trunk": "trunk.*", "all": "*"}
TOP_FRACTION = 0.1  # of the values of an update that topk sends
CODECS: Mapping[str, Callable[[], Codec]] = {
    "fp16": Fp16,
    "bf16": Bf16,
    "int8": Int8,
    "int4": Int4,
    "topk": lambda: TopK(TOP_FRACTION),
}


def make_transfer_methods(sharing: KnowledgeSettings, root: str) -> list[TransferMethod]:
    """Build the job's transfer methods, in the order in which their updates are applied.

    >>> sharing = KnowledgeSettings(method=["prototypes", "parameters"])
    >>> [each.name for each in make_transfer_methods(sharing, ".")]
    ['prototypes', 'parameters']
    """
    pool = _load_pool(sharing, root) if sharing.pool is not None else None
    return [_make_transfer_method(name, sharing, pool) for name in sharing.transfer_methods]


def _make_transfer_method(
    name: str, sharing: KnowledgeSettings, pool: SharedInputs | None
) -> TransferMethod:
    if name == "parameters":
        return ParameterFusion(_fusion_alpha(sharing), part=SHARE_PATTERNS[sharing.share])
    if name == "prototypes":
        return PrototypeSharing(weight=sharing.loss_weight)
    if name == "samples":
        return SampleSharing(weight=sharing.loss_weight)
    if name == "transitions":
        limit = sharing.max_bytes
        return TransitionSharing(part=1.0, most=limit, rehearsal_steps=0, max_bytes=limit)
    if name in ("tables", "policies"):
        return (TableFusion if name == "tables" else PolicyDistillation)(sharing.max_bytes)
    assert pool is not None
    return (LabelDistillation if name == "labels" else FeatureDistillation)(
        pool, weight=sharing.loss_weight
    )


def _fusion_alpha(sharing: KnowledgeSettings) -> float | Mapping[str, float] | AlphaPolicy:
    match sharing.strength:
        case "learned":
            return LearnedAlpha()
        case dict() as by_pattern:
            return by_pattern
    return min(1.0, sharing.loss_weight)


def _load_pool(sharing: KnowledgeSettings, root: str) -> SharedInputs:
    assert sharing.pool is not None
    samples = resolve_dataset("pool", instantiate(sharing.pool, root))
    try:
        return SharedInputs(torch.cat([extract_inputs(data) for _, data in batches(samples)]))
    except KnowledgeUpdateError as error:
        raise JobError(str(error)) from error


def make_exchange_rules(sharing: KnowledgeSettings) -> ExchangeSettings:
    """Build the acceptance test and the compression of knowledge updates.

    >>> make_exchange_rules(KnowledgeSettings(codec="fp16")).packing.name
    'Fp16()'
    """
    packing = Packing.of(CODECS[sharing.codec]()) if sharing.codec else None
    return ExchangeSettings(
        gate=AcceptanceTest() if sharing.acceptance == "held-out" else AcceptAll(),
        packing=packing,
        packings=(packing,) if packing else (),
        max_lag_steps=sharing.every_steps,  # of a learner that resumed elsewhere, a little behind
    )


class MeteredUpdateStore:
    """Wraps the update store for one learner, counts published bytes and skips outdated updates.

    It also skips the updates of the transfer methods in `ignored_methods`.

    >>> from coterie.knowledge import Evidence, KnowledgeUpdate, MemoryUpdateStore
    >>> metered = MeteredUpdateStore(MemoryUpdateStore(), counts := {})
    >>> for num_steps in (1, 2):
    ...     arrays = {"p": torch.ones(1)}
    ...     update = KnowledgeUpdate("ann", "a", "labels", num_steps, arrays, Evidence(1))
    ...     metered.publish(update.to_bytes())
    >>> counts == {"labels": 2 * len(update.to_bytes())}, len(metered.since(0).lessons)
    (True, 1)
    """

    def __init__(
        self,
        store: UpdateStore,
        published_bytes: dict[str, int],
        ignored_methods: Container[str] = (),
    ) -> None:
        self._store = store
        self._ignored_methods = ignored_methods
        self._published_bytes = published_bytes

    def publish(self, data: bytes) -> None:
        """Publish an update, and count its bytes."""
        self._store.publish(data)
        _, transfer_method = topic_of(data) or ("", "unknown")
        num_bytes = self._published_bytes.get(transfer_method, 0) + len(data)
        self._published_bytes[transfer_method] = num_bytes

    def since(self, cursor: int) -> ReceivedUpdates:
        """Return the newest update after a cursor for each teacher and transfer method."""
        cursor, updates = self._store.since(cursor)
        newest = {topic_of(data) or ("", str(n)): data for n, data in enumerate(updates)}
        wanted = (
            data
            for (_, transfer_method), data in newest.items()
            if transfer_method not in self._ignored_methods
        )
        return ReceivedUpdates(cursor, tuple(wanted))
