"""Knowledge transfer between models that train on different tasks or on few samples.

A teacher publishes a knowledge update, and a student applies it if it passes an acceptance test.
The fields of events and messages call the student `pupil` and an update `lesson`.

Names are imported on first use, so that the coordinator can read affinity graphs without torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coterie.knowledge.acceptance import AcceptAll, AcceptanceResult, AcceptanceTest
    from coterie.knowledge.affinity_graph import AffinityGraph, build_affinity_graph
    from coterie.knowledge.distillation import FeatureDistillation, LabelDistillation, SharedInputs
    from coterie.knowledge.exchange import (
        ExchangeSettings,
        KnowledgeEvent,
        KnowledgeExchange,
        TeacherTrust,
        UpdateAccepted,
        UpdateRejected,
        UpdateStoreFailed,
    )
    from coterie.knowledge.experience_sharing import SampleSharing, TransitionSharing
    from coterie.knowledge.fusion import FixedAlpha, LearnedAlpha, ParameterFusion
    from coterie.knowledge.knowledge_update import (
        Evidence,
        KnowledgeUpdate,
        Packing,
        UpdateValidation,
    )
    from coterie.knowledge.policy_distillation import PolicyDistillation
    from coterie.knowledge.prototype_sharing import PrototypeSharing
    from coterie.knowledge.student import AuxiliaryLoss, Student, StudentBatch
    from coterie.knowledge.table_fusion import TableFusion
    from coterie.knowledge.task_affinity import cross_loss, cross_loss_row, look_ahead
    from coterie.knowledge.toy_student import EpisodicMethod, LinearMethod, ToyStudent, ToyTask
    from coterie.knowledge.transfer_method import (
        Change,
        LossChange,
        ParameterChange,
        TransferMethod,
    )
    from coterie.knowledge.update_store import MemoryUpdateStore, ReceivedUpdates, UpdateStore

__all__ = [
    "AcceptAll",
    "AcceptanceResult",
    "AcceptanceTest",
    "AffinityGraph",
    "AuxiliaryLoss",
    "Change",
    "EpisodicMethod",
    "Evidence",
    "ExchangeSettings",
    "FeatureDistillation",
    "FixedAlpha",
    "KnowledgeEvent",
    "KnowledgeExchange",
    "KnowledgeUpdate",
    "LabelDistillation",
    "LearnedAlpha",
    "LinearMethod",
    "LossChange",
    "MemoryUpdateStore",
    "Packing",
    "ParameterChange",
    "ParameterFusion",
    "PolicyDistillation",
    "PrototypeSharing",
    "ReceivedUpdates",
    "SampleSharing",
    "SharedInputs",
    "Student",
    "StudentBatch",
    "TableFusion",
    "TeacherTrust",
    "ToyStudent",
    "ToyTask",
    "TransferMethod",
    "TransitionSharing",
    "UpdateAccepted",
    "UpdateRejected",
    "UpdateStore",
    "UpdateStoreFailed",
    "UpdateValidation",
    "build_affinity_graph",
    "cross_loss",
    "cross_loss_row",
    "look_ahead",
]

# These modules are searched in order, so the ones that do not import torch come first.
_MODULES = (
    "affinity_graph",
    "update_store",
    "acceptance",
    "distillation",
    "exchange",
    "experience_sharing",
    "fusion",
    "knowledge_update",
    "policy_distillation",
    "prototype_sharing",
    "table_fusion",
    "task_affinity",
    "toy_student",
    "transfer_method",
)


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    modules = (importlib.import_module(f"{__name__}.{module}") for module in _MODULES)
    return next(getattr(module, name) for module in modules if hasattr(module, name))


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
