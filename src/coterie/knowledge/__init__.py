"""Knowledge transfer between models that train on different tasks or on few samples.

A teacher publishes a knowledge update, and a student applies it if it passes an acceptance test. In
signatures, `pupil` is the student and `lesson` is a knowledge update.

Names are imported on first use, so that the coordinator can read affinity graphs without torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from coterie.former_names import NAMES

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

_MODULES = {
    "LossChange": "coterie.knowledge.transfer_method",
    "UpdateStore": "coterie.knowledge.update_store",
    "UpdateStoreFailed": "coterie.knowledge.exchange",
    "Change": "coterie.knowledge.transfer_method",
    "ToyTask": "coterie.knowledge.toy_student",
    "TransferMethod": "coterie.knowledge.transfer_method",
    "UpdateValidation": "coterie.knowledge.knowledge_update",
    "EpisodicMethod": "coterie.knowledge.toy_student",
    "KnowledgeEvent": "coterie.knowledge.exchange",
    "Evidence": "coterie.knowledge.knowledge_update",
    "FixedAlpha": "coterie.knowledge.fusion",
    "ParameterFusion": "coterie.knowledge.fusion",
    "AcceptanceTest": "coterie.knowledge.acceptance",
    "AffinityGraph": "coterie.knowledge.affinity_graph",
    "ReceivedUpdates": "coterie.knowledge.update_store",
    "FeatureDistillation": "coterie.knowledge.distillation",
    "LabelDistillation": "coterie.knowledge.distillation",
    "LearnedAlpha": "coterie.knowledge.fusion",
    "KnowledgeUpdate": "coterie.knowledge.knowledge_update",
    "UpdateRejected": "coterie.knowledge.exchange",
    "UpdateAccepted": "coterie.knowledge.exchange",
    "LinearMethod": "coterie.knowledge.toy_student",
    "MemoryUpdateStore": "coterie.knowledge.update_store",
    "StudentBatch": "coterie.knowledge.student",
    "AcceptAll": "coterie.knowledge.acceptance",
    "Packing": "coterie.knowledge.knowledge_update",
    "ParameterChange": "coterie.knowledge.transfer_method",
    "SharedInputs": "coterie.knowledge.distillation",
    "PrototypeSharing": "coterie.knowledge.prototype_sharing",
    "Student": "coterie.knowledge.student",
    "ExchangeSettings": "coterie.knowledge.exchange",
    "SampleSharing": "coterie.knowledge.experience_sharing",
    "ToyStudent": "coterie.knowledge.toy_student",
    "KnowledgeExchange": "coterie.knowledge.exchange",
    "AuxiliaryLoss": "coterie.knowledge.student",
    "TransitionSharing": "coterie.knowledge.experience_sharing",
    "TableFusion": "coterie.knowledge.table_fusion",
    "PolicyDistillation": "coterie.knowledge.policy_distillation",
    "TeacherTrust": "coterie.knowledge.exchange",
    "AcceptanceResult": "coterie.knowledge.acceptance",
    "cross_loss": "coterie.knowledge.task_affinity",
    "cross_loss_row": "coterie.knowledge.task_affinity",
    "build_affinity_graph": "coterie.knowledge.affinity_graph",
    "look_ahead": "coterie.knowledge.task_affinity",
}


def __getattr__(name: str) -> object:
    name = NAMES[__name__].get(name, name)
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
