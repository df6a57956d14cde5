"""Train PyTorch models on unequal machines that come and go.

Public names are imported on first use: `import coterie` loads neither torch nor pydantic.

>>> import coterie
>>> coterie.parse("diloco(32)")
chain(Every(32), Reduce(), Outer(0.7, 0.9, nesterov=True))
"""

from __future__ import annotations

import importlib
from importlib import metadata
from typing import TYPE_CHECKING

from coterie.debug_log import set_up_debug_log
from coterie.errors import (
    Aborted,
    CheckpointError,
    CoterieError,
    JobError,
    JoinError,
    KnowledgeUpdateError,
    NonFiniteError,
    PeerUnreachable,
    SampleError,
    StrategyError,
    TrainingError,
    Unavailable,
    UserCodeError,
)

if TYPE_CHECKING:
    from coterie.api.finetune import finetune
    from coterie.api.generate import generate
    from coterie.api.predict import evaluate, predict
    from coterie.api.submit import submit
    from coterie.config.job import Job, load_job
    from coterie.launch.federate import federate
    from coterie.launch.train import train
    from coterie.monitor.keras_callbacks import KerasCallbacks
    from coterie.scripts.user_loop.api import join
    from coterie.serving.loading.load import load
    from coterie.serving.outputs.predictions import preprocess
    from coterie.sync.codecs import ErrorFeedback, Fp16, Int8
    from coterie.sync.exchange import Reduce
    from coterie.sync.outer_optimizers import Outer
    from coterie.sync.parser import parse
    from coterie.sync.strategy import chain
    from coterie.sync.transforms import Clip, Every, Only
    from coterie.tasks.datasets.passes import Streamed, Transformed
    from coterie.tasks.keras import KerasNet
    from coterie.tasks.lightning import Lightning
    from coterie.tasks.multi_agent import IPPO, MAPPO, SelfPlay
    from coterie.tasks.multi_task.tables import Table
    from coterie.tasks.multi_task.task import MultiTask
    from coterie.tasks.outputs import own_loss
    from coterie.tasks.prototypes import Prototypes
    from coterie.tasks.reinforcement import DQN, PPO, SAC
    from coterie.tasks.reinforcement.table_task import SARSA, QLearning
    from coterie.tasks.sharing.loading import shared_dataset
    from coterie.tasks.supervised import Supervised
    from coterie.tasks.unsupervised.autoencoder import Autoencoder
    from coterie.tasks.unsupervised.clusters import Clusters, GaussianMixture, KMeans, PerCentre
    from coterie.tasks.unsupervised.contrastive import Contrastive

__all__ = [
    "DQN",
    "IPPO",
    "MAPPO",
    "PPO",
    "SAC",
    "SARSA",
    "Aborted",
    "Autoencoder",
    "CheckpointError",
    "Clip",
    "Clusters",
    "Contrastive",
    "CoterieError",
    "ErrorFeedback",
    "Every",
    "Fp16",
    "GaussianMixture",
    "Int8",
    "Job",
    "JobError",
    "JoinError",
    "KMeans",
    "KerasCallbacks",
    "KerasNet",
    "KnowledgeUpdateError",
    "Lightning",
    "MultiTask",
    "NonFiniteError",
    "Only",
    "Outer",
    "PeerUnreachable",
    "PerCentre",
    "Prototypes",
    "QLearning",
    "Reduce",
    "SampleError",
    "SelfPlay",
    "StrategyError",
    "Streamed",
    "Supervised",
    "Table",
    "TrainingError",
    "Transformed",
    "Unavailable",
    "UserCodeError",
    "__version__",
    "chain",
    "evaluate",
    "federate",
    "finetune",
    "generate",
    "join",
    "load",
    "load_job",
    "own_loss",
    "parse",
    "predict",
    "preprocess",
    "shared_dataset",
    "submit",
    "train",
]

set_up_debug_log()

try:
    __version__ = metadata.version("coterie")
except metadata.PackageNotFoundError:
    __version__ = "0+unknown"  # a checkout that was never installed

_LAZY_NAMES = {
    "api.finetune": ("finetune",),
    "api.generate": ("generate",),
    "api.predict": ("evaluate", "predict"),
    "api.submit": ("submit",),
    "config.job": ("Job", "load_job"),
    "launch.federate": ("federate",),
    "launch.train": ("train",),
    "monitor.keras_callbacks": ("KerasCallbacks",),
    "scripts.user_loop.api": ("join",),
    "serving.loading.load": ("load",),
    "serving.outputs.predictions": ("preprocess",),
    "sync.codecs": ("ErrorFeedback", "Fp16", "Int8"),
    "sync.exchange": ("Reduce",),
    "sync.outer_optimizers": ("Outer",),
    "sync.parser": ("parse",),
    "sync.strategy": ("chain",),
    "sync.transforms": ("Clip", "Every", "Only"),
    "tasks.unsupervised.autoencoder": ("Autoencoder",),
    "tasks.unsupervised.clusters": ("Clusters", "GaussianMixture", "KMeans", "PerCentre"),
    "tasks.unsupervised.contrastive": ("Contrastive",),
    "tasks.keras": ("KerasNet",),
    "tasks.lightning": ("Lightning",),
    "tasks.multi_agent": ("IPPO", "MAPPO", "SelfPlay"),
    "tasks.multi_task.task": ("MultiTask",),
    "tasks.outputs": ("own_loss",),
    "tasks.datasets.passes": ("Streamed", "Transformed"),
    "tasks.prototypes": ("Prototypes",),
    "tasks.reinforcement": ("DQN", "PPO", "SAC"),
    "tasks.reinforcement.table_task": ("QLearning", "SARSA"),
    "tasks.sharing.loading": ("shared_dataset",),
    "tasks.supervised": ("Supervised",),
    "tasks.multi_task.tables": ("Table",),
}
_MODULES = {name: f"coterie.{module}" for module, names in _LAZY_NAMES.items() for name in names}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
