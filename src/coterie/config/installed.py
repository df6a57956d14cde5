"""Checks, before anything starts, that the packages are installed which a job's code imports."""

from __future__ import annotations

import ast
import difflib
import importlib.metadata
import importlib.util
import sys
from collections.abc import Iterator
from pathlib import Path

from coterie.config.job import Job
from coterie.config.trackers import TRACKERS, tracker_names
from coterie.config.user_code import called_names, changes_imports, read_sources
from coterie.errors import JobError

# For each import name: the name on PyPI, and the extra of Coterie that installs it.
EXTRAS: dict[str, tuple[str, str]] = {
    "Crypto": ("pycryptodome", "privacy"),
    "PIL": ("pillow", "images"),
    "celpy": ("cel-python", "deploy"),
    "confluent_kafka": ("confluent-kafka", "kafka"),
    "cryptography": ("cryptography", "privacy"),
    "datasets": ("datasets", "libraries"),
    "fastapi": ("fastapi", "ray"),
    "dp_accounting": ("dp-accounting", "privacy"),
    "flwr": ("flwr", "flower"),
    "gymnasium": ("gymnasium", "rl"),
    "httptools": ("httptools", "serve"),
    "keras": ("keras", "libraries"),
    "kubernetes_validate": ("kubernetes-validate", "deploy"),
    "lightning": ("lightning", "libraries"),
    "matplotlib": ("matplotlib", "plots"),
    "peft": ("peft", "libraries"),
    "orjson": ("orjson", "serve"),
    "prometheus_client": ("prometheus-client", "serve"),
    "pyarrow": ("pyarrow", "parquet"),
    "ray": ("ray", "ray"),
    "sklearn": ("scikit-learn", "demo"),
    "starlette": ("starlette", "dashboard"),
    "transformers": ("transformers", "libraries"),
    "uvicorn": ("uvicorn", "serve"),
    **{name: (name, "track") for name in TRACKERS},
}


def check_installed(job: Job) -> None:
    """Raise JobError for a package that agents of this machine need and do not have."""
    installed_trackers(job.track)
    if job.agents.local == 0 or job.engine.kind == "ray":
        return
    for package, user in _needed_packages(job):
        require_package(package, user)


def installed_trackers(given: object) -> list[str]:
    """The trackers in a list or a text; JobError for one that is unknown or not installed."""
    names: list[str] = [*tracker_names(given)]
    for name in names:
        require_package(name, "track")
    return names


def require_package(package: str, user: str) -> None:
    """Raise JobError if a package is not installed."""
    if package in sys.modules or importlib.util.find_spec(package) is not None:
        return
    name, extra = EXTRAS.get(package, (package, ""))
    wanted = f"'coterie[{extra}]'" if extra else name
    remedy = f"Install it with: pip install {wanted}"
    if not extra:  # never suggest installing a misspelled name
        for known in (sys.stdlib_module_names, importlib.metadata.packages_distributions()):
            if similar := difflib.get_close_matches(package, known, n=1, cutoff=0.75):
                remedy = f"Did you mean {similar[0]}?"
    raise JobError(f"The package {name} is not installed, but {user} needs it. {remedy}")


def _needed_packages(job: Job) -> Iterator[tuple[str, str]]:
    """Packages, and what needs each."""
    if any(call.startswith("coterie.tasks.digits:") for call in called_names(job)):
        yield "sklearn", "coterie.tasks.digits"
    if job.knowledge is not None and job.knowledge.store and job.agents.num_requested != 1:
        yield "confluent_kafka", "knowledge.store"
    if changes_imports(job):
        return
    for file, text in read_sources(job).items():
        try:
            body = ast.parse(text).body
        except (SyntaxError, ValueError):  # reported with its line when it is imported
            continue
        for package in dict.fromkeys(name for node in body for name in _imported(node)):
            folders = (Path(job.root), Path(job.root, file).parent)
            if not any((f / package).is_dir() or (f / f"{package}.py").exists() for f in folders):
                yield package, file


def _imported(node: ast.stmt) -> list[str]:
    """The packages that a statement at the top of a module imports; none if it is guarded."""
    if isinstance(node, ast.Import):
        return [alias.name.partition(".")[0] for alias in node.names]
    if isinstance(node, ast.ImportFrom) and not node.level and node.module:
        return [node.module.partition(".")[0]]
    return []
