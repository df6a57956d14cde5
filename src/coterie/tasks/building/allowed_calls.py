"""Checks which local callables a job from someone else refers to.

Without this check, whoever runs the coordinator could make an agent call any installed function.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Collection
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

from coterie.config.data_names import is_on_hub
from coterie.config.data_paths import HUB_PERMISSION, paths_outside_root
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.project_files import is_in_project
from coterie.config.reinforcement_specs import MODULE_ID
from coterie.config.user_code import called_names, module_files
from coterie.errors import JobError
from coterie.tasks.building.references import import_module

TORCH_MODULES = ("torch.nn", "torch.optim")
# The modules that the manual names for job files. `coterie` re-exports their classes.
COTERIE_MODULES = (
    *("coterie.tasks.unsupervised.clusters", "coterie.tasks.digits", "coterie.tasks.lightning"),
    *("coterie.tasks.optimizers", "coterie.tasks.outputs", "coterie.tasks.reinforcement"),
    *("coterie.tasks.environments.native", "coterie.tasks.multi_agent"),
    *(
        "coterie.tasks.tabular",
        "coterie.tasks.unsupervised.views",
        "coterie.tasks.multi_task.weighing",
    ),
)
EVERY_MODULE = "*"
REMOTE_CODE_MODULE = "transformers_modules"  # under which transformers imports a model's own code


def check_calls(
    job: Job, shared_files: Collection[str], allowed: Collection[str], receives_data: bool = False
) -> None:
    """Raise JobError if a job refers to a callable outside the shared files and allowed modules.

    `shared_files` are paths below the job's root that both sides have. `allowed` lists modules, and
    includes their submodules. Data outside the root is refused too, unless the agent
    `receives_data` instead of reading it.

    >>> from coterie.config.task_specs import TaskSpec
    >>> task = TaskSpec(model="torch.nn:Linear", train="shutil:which", test="shutil:which")
    >>> job = Job(name="x", task=task, optimizer="torch.optim:SGD", batch=1, until={"epochs": 1})
    >>> check_calls(job, (), ("shutil",))
    >>> check_calls(job, (), ())
    Traceback (most recent call last):
    coterie.errors.JobError: The job calls shutil:which, ... join with --allow shutil
    """
    if EVERY_MODULE in allowed:
        return
    if job.script is not None:
        _check_script(job.script.path, shared_files, job.root)
    if isinstance(job.task, LanguageModelSpec):
        _check_language_model(job.task, allowed)
    if not receives_data:
        _check_data_paths(job, allowed)
    known = _KnownModules(job.root, shared_files, (*TORCH_MODULES, *COTERIE_MODULES, *allowed))
    refused = {call: home for call in called_names(job) if (home := known.refused_in(call))}
    if refused:
        options = " ".join(f"--allow {module}" for module in dict.fromkeys(refused.values()))
        raise JobError(
            f"The job calls {', '.join(refused)}, which is not in the files that both sides share. "
            f"If you trust it, join with {options}"
        )


def check_entry_points(job: Job, entries: Collection[str]) -> None:
    """Raise JobError if a job starts a file below its root that the machine's owner has not named.

    Without `entries`, it may start any file that passes `check_calls`.
    """
    root = Path(job.root)
    started = [root / job.script.path] if job.script else []
    for call in called_names(job):
        started += list(module_files(root, call.partition(":")[0]))[-1:]
    named = {(root / entry).resolve() for entry in entries}
    if others := [path for path in started if named and path.resolve() not in named]:
        raise JobError(
            f"The job runs {str(others[0])!r:.160}, which --only does not name. If that file "
            "belongs to the job, add it with another --only."
        )


def _check_script(path: str, shared_files: Collection[str], root: str) -> None:
    if path not in shared_files:
        raise JobError(
            f"The job runs the script {path!r:.80}, which is not among the files that both sides "
            "share. Do not join this run."
        )
    # `coterie run` makes the script's folder the root.
    if Path(path).name != path or not is_in_project(root, path):
        raise JobError(
            f"The job runs the script {path!r:.80}, but a run may start only a visible script "
            f"directly in {root}. If you trust the run, join with --allow '*'"
        )


def _check_language_model(spec: LanguageModelSpec, allowed: Collection[str]) -> None:
    """Refuse a model's own code, unless the machine's owner allows it."""
    if spec.trust_remote_code and REMOTE_CODE_MODULE not in allowed:
        raise JobError(
            f"The job runs Python code that comes with the model {spec.model!r:.80}. If you trust "
            f"it, join with --allow {REMOTE_CODE_MODULE}"
        )


def _check_data_paths(job: Job, allowed: Collection[str]) -> None:
    paths = paths_outside_root(job, allowed)
    if paths and is_on_hub(paths[0]):
        raise JobError(
            f"The job would download {paths[0]!r:.160} with this machine's access to the Hub. "
            f"Start the run with --share-data, or join with --allow {HUB_PERMISSION}"
        )
    if paths:
        raise JobError(
            f"The job reads {paths[0]!r:.80}, which is outside {job.root}, hidden, or in a Python "
            "environment. Keep the data in the job's folder, or join with a --root that contains "
            "it. If you trust the run, you can also join with --allow '*'"
        )


class _KnownModules:
    """The modules that a job may name."""

    def __init__(self, root: str, shared_files: Collection[str], prefixes: Collection[str]) -> None:
        self._root = Path(root)
        self._prefixes = prefixes
        # The run chooses this list, and it knows the contents of any installed package.
        self._shared = {self._root / name for name in shared_files if is_in_project(root, name)}

    def refused_in(self, call: str) -> str:
        """Return the module that forbids a call to module:function, or "" if it is allowed."""
        module, _, path = call.partition(":")
        if module != "coterie" and not self._includes(module):
            return module  # it is not even imported
        found: Any = import_module(module, self._root)
        if module != "coterie" and not self._includes(module):
            return module  # An installed module of that name was imported instead.
        if MODULE_ID.fullmatch(call):  # The job's arguments go to the ID's entry point.
            spec = import_module("gymnasium", self._root).registry.get(path)
            entry = spec.entry_point if spec else "gymnasium"
            home = entry.partition(":")[0] if isinstance(entry, str) else _home_of(entry)
            return "" if self._includes(home or "gymnasium") else home or "gymnasium"
        for name in path.split("."):
            found = getattr(found, name, None)  # building the task will report what is missing
            home = _home_of(found)
            if home and not self._includes(home):
                return home
        return ""

    def _includes(self, module: str) -> bool:
        is_allowed = any(f"{module}.".startswith(f"{prefix}.") for prefix in self._prefixes)
        return is_allowed or self._is_shared(module)

    def _is_shared(self, module: str) -> bool:
        """Return whether a module and its packages are shared files, under their own names."""
        path = module.replace(".", "/")
        files = set(module_files(self._root, module))
        own = files & {self._root / f"{path}.py", self._root / path / "__init__.py"}
        if not own or not files <= self._shared:
            return False
        if module not in sys.modules:
            return True
        loaded = getattr(sys.modules[module], "__file__", None)
        return loaded is not None and Path(loaded).resolve() in map(Path.resolve, own)


def _home_of(found: Any) -> str:
    """Return the name of a module, or of the module that defines a function or class.

    The result is "" for other objects, which belong to the module that holds them.

    >>> import os
    >>> _home_of(os.path.join), _home_of({}.get), _home_of("text")
    ('posixpath', 'builtins', '')
    """
    if isinstance(found, functools.partial):
        return _home_of(found.func)
    if isinstance(found, ModuleType):
        return found.__name__
    if isinstance(found, BuiltinFunctionType):  # such as many functions of torch.nn.functional
        home = found.__module__ or "builtins"
        return "torch.nn" if home == "torch" or home.startswith("torch._C") else home
    is_definition = isinstance(found, FunctionType | MethodType | type)
    return str(found.__module__) if is_definition else ""
