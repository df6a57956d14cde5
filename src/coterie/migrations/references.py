"""Rewrites the `module:name` references by which stored jobs name Coterie's own code.

Only modules with models, losses, metrics, optimizers or datasets can occur in a job.
"""

from __future__ import annotations

_MODULES = {
    "coterie.tasks.arrays": "coterie.tasks.datasets.arrays",
    "coterie.tasks.autoencoder": "coterie.tasks.unsupervised.autoencoder",
    "coterie.tasks.clusters": "coterie.tasks.unsupervised.clusters",
    "coterie.tasks.columns": "coterie.tasks.datasets.columns",
    "coterie.tasks.contrastive": "coterie.tasks.unsupervised.contrastive",
    "coterie.tasks.measures": "coterie.tasks.unsupervised.measures",
    "coterie.tasks.network": "coterie.tasks.multi_task.network",
    "coterie.tasks.passes": "coterie.tasks.datasets.passes",
    "coterie.tasks.tables": "coterie.tasks.multi_task.tables",
    "coterie.tasks.views": "coterie.tasks.unsupervised.views",
    "coterie.tasks.weighing": "coterie.tasks.multi_task.weighing",
}
_CLASSES = {
    "coterie.tasks.multi_task.network": {"Gated": "GatedHead", "Picked": "CrossStitchHead"},
    "coterie.tasks.multi_task.weighing": {
        "Conflict": "GradientConflictRule",
        "Fixed": "FixedWeights",
        "Weighing": "LossWeighting",
    },
}
# The package itself exports these contents of the moved modules, and new jobs name them there.
_PUBLIC_NAMES = {"GaussianMixture", "KMeans", "PerCentre", "Streamed", "Table", "Transformed"}
# These paths still work, but `coterie.train` now stores the public name instead.
_LONG_PATHS = {"coterie:own_loss": "coterie.tasks.outputs:own_loss"}


def migrate_reference(call: str) -> str:
    """Return today's reference to a function or class. Any other text is returned as it is.

    >>> migrate_reference("coterie.tasks.clusters:KMeans")
    'coterie:KMeans'
    >>> migrate_reference("coterie.tasks.weighing:Fixed")
    'coterie.tasks.multi_task.weighing:FixedWeights'
    """
    module, _, name = call.partition(":")
    if not name or (module not in _MODULES and module not in _CLASSES):
        return call
    if module in _MODULES and name in _PUBLIC_NAMES:
        return f"coterie:{name}"
    module = _MODULES.get(module, module)
    name = _CLASSES.get(module, {}).get(name, name)
    return f"{module}:{name}"


def former_references(call: str) -> list[str]:
    """Return the ways in which earlier releases may have written a reference.

    A stored digest cannot be rewritten, so its reader has to compute it for each of them.

    >>> former_references("coterie.tasks.unsupervised.views:images")
    ['coterie.tasks.views:images']
    """
    if call in _LONG_PATHS:
        return [_LONG_PATHS[call]]
    module, _, name = call.partition(":")
    renamed = [former for former, current in _CLASSES.get(module, {}).items() if current == name]
    candidates = [f"{m}:{n}" for m in (*_MODULES, module) for n in (name, *renamed)]
    return [each for each in candidates if each != call and migrate_reference(each) == call]
