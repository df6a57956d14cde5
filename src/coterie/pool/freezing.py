"""Freezes the code, the configuration and the environment of a job when it is submitted."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import sys
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import takewhile
from pathlib import Path
from typing import Any

from coterie.cluster.workspaces import repository, roles
from coterie.cluster.workspaces.arguments import named_paths, pattern_of, why_only_on_windows
from coterie.cluster.workspaces.consent import Consent, private_folder
from coterie.cluster.workspaces.home import earlier_outputs
from coterie.cluster.workspaces.packages import add_extras, find_packages
from coterie.cluster.workspaces.plan import Kind, Plan, workspaces_folder
from coterie.cluster.workspaces.snapshot import frozen_names, write_snapshot
from coterie.cluster.workspaces.tree import Tree, is_within, name_of, path_of, scan_project
from coterie.config.hidden_secrets import SECRETS_VARIABLE
from coterie.config.installed import needed_packages
from coterie.config.job import Job
from coterie.config.user_code import called_names, read_modules, read_sources
from coterie.errors import JobError
from coterie.pool.queue import Queue
from coterie.runs.folder.find_run import reserve_folder

# Beyond these limits, a workspace links to the project's data. Tasks rarely write any files.
SCRIPT_LIMITS = {"max_files": 50_000, "max_bytes": 8 * 10**9}
TASK_LIMITS = {"max_files": 1000, "max_bytes": 10**8}
MAX_LINKED_FILES = 1000


@dataclass(frozen=True)
class Frozen:
    """The result of `freeze`, which the trials of a sweep share."""

    plan: Plan
    variables: dict[str, str]
    root: str = ""  # the folder of the job's code from now on
    project: Tree = field(default_factory=dict)

    def with_extras(self, modules: Sequence[str]) -> Frozen:
        packages = add_extras(self.plan.packages, self.plan.python, modules)
        return replace(self, plan=self.plan.model_copy(update={"packages": packages}))

    def plan_for_job(self) -> str:
        """Store the variables for one job, and return its plan as JSON."""
        plan = self.plan.model_copy(update={"id": secrets.token_hex(6)})
        plan.store_variables(self.variables)
        return plan.model_dump_json()


def freeze_environment(
    consent: Consent, modules: Sequence[str], root: str = "", files: Sequence[Path] = ()
) -> Frozen:
    """Record the Python interpreter, variables and packages of a job without a workspace."""
    packages = find_packages(sys.executable, Path.cwd(), files, modules)
    plan = _new_plan("built-in", consent).model_copy(update={"packages": packages})
    return Frozen(plan, consent.at_home(), root)


def freeze(jobs: Sequence[Job], snapshot: Path, consent: Consent, is_command: bool) -> Frozen:
    """Copy the code and configuration of a job, or of a sweep's trials, into a new folder.

    Call this at submission, in the user's working folder and with the user's variables. Data is
    not copied, so a job reads it as it is when the job starts. A built-in task that uses none of
    the user's code gets no folder, and only its environment is recorded.

    Args:
        jobs: One job, or the trials of a sweep, which share the result.
        snapshot: The new folder. It gets another name if this one is taken.
        consent: The inputs and variables that other machines may receive.
        is_command: Whether the job's script is the command line of another program.
    """
    job = jobs[0]
    root = Path(job.root).resolve()
    words = _script_words(jobs)
    modules = _top_modules(jobs)
    named = [name_of(file) for each in jobs for file in code_files(each)]
    if not (named or job.script):
        frozen = freeze_environment(consent, modules, str(root))
        if not any(Path(p, m).exists() for p in frozen.plan.packages.search_path for m in modules):
            return frozen
    python = sys.executable
    kind: Kind
    if is_command:
        kind = "command"
        program = words[0] if roles.PYTHON.fullmatch(words[0]) else "python"
        python = os.path.abspath(shutil.which(program) or python)
        if program != words[0] and os.path.isfile(words[0]) and not os.path.isabs(words[0]):
            named.append(name_of(words[0]))
    elif job.script:
        kind = "script"
    else:
        kind = "task"

    # Find the job's files and variables, and whatever keeps it from running on other machines.
    plan = _new_plan(kind, consent)
    plan, project = _with_files(plan, name_of(root), named, python, [*words, *modules])
    files = {*frozen_names(project, plan.folder), *named}
    if not job.script:  # Rewards and tools run on this machine.
        local = {*named} - {name_of(root / name) for each in jobs for name in read_sources(each)}
        plan = plan.model_copy(update={"code": [each for each in plan.code if each not in local]})
    outputs = earlier_outputs(plan)
    if job.script:
        text = _text_of(files - outputs)
    else:
        text = _text_of(files.intersection(plan.code))
    if job.script and (not is_command or _is_observed(words)):
        plan = plan.model_copy(update={"is_python": True, "outputs": outputs})
    plan = _with_variables(plan, text, words, consent, files)
    plan = _with_needs(plan, text, words, consent)
    if job.script:
        runs = plan.shown(_given_runs(plan, project, name_of(snapshot.with_suffix("")), words))
        if runs:
            obstacle = f"It might read {runs}. To send a run's files, name them with --input."
            plan = plan.model_copy(update={"obstacle": plan.obstacle or obstacle})
        beside = _linked_code(plan, project)
        plan = plan.model_copy(update={"roots": _outermost([*plan.roots, *beside])})
        files |= {*beside}
        project |= beside

    # Copy the files.
    task = "".join(each.task.model_dump_json() for each in jobs if each.task)
    # Paths such as ../data must lead to the same files from the snapshot.
    above = [os.path.normpath(root / up) for up in re.findall(r"(?:\.\.(?:/|\\\\))+", task)]
    base = next(each for each in plan.roots if is_within(plan.root, [each]))
    top = Path(os.path.commonpath([path_of(base), *above]))
    snapshot = reserve_folder(snapshot.parent, snapshot.name).resolve()
    plan = plan.model_copy(update={"snapshot": name_of(snapshot), "top": name_of(top)})
    try:
        write_snapshot(
            plan, [*files, *repository.state_files(plan.roots[0])], re.split(r'[/\\"]', task)
        )
    except OSError as error:
        shutil.rmtree(snapshot, ignore_errors=True)
        raise JobError(f"Cannot copy the job's code to {snapshot}: {error}") from None
    variables = consent.at_home()
    if job.script and "keras" in plan.packages.required and "KERAS_BACKEND" not in variables:
        with suppress(OSError, ValueError, KeyError):  # Other machines have their own keras.json.
            path = Path(os.environ.get("KERAS_HOME", "~/.keras"), "keras.json").expanduser()
            backend = json.loads(path.read_bytes())["backend"]
            if backend != "tensorflow":
                variables["KERAS_BACKEND"] = backend
                plan = plan.model_copy(update={"passed": [*plan.passed, "KERAS_BACKEND"]})
    return Frozen(plan, variables, str(snapshot / root.relative_to(top)), project)


def _script_words(jobs: Sequence[Job]) -> list[str]:
    """Return the distinct arguments of the jobs' scripts, in their order."""
    words: list[str] = []
    for job in jobs:
        if job.script:
            words += job.script.args
    return list(dict.fromkeys(words))


def _top_modules(jobs: Sequence[Job]) -> list[str]:
    """Return the top-level modules that the jobs call, and the packages that their task needs."""
    modules = []
    for job in jobs:
        for call in called_names(job):
            module = call.partition(":")[0]
            modules.append(module.partition(".")[0])
    return modules + [package for package, _ in needed_packages(jobs[0])]


def _new_plan(kind: Kind, consent: Consent) -> Plan:
    passed = [
        *consent.variables(),
        *(each for each in roles.LIBRARY_VARIABLES if each in os.environ),
    ]
    return Plan(
        kind=kind,
        python=sys.executable,
        private_folder=str(private_folder()),
        store=str(workspaces_folder(Queue().folder)),
        folder=name_of(Path.cwd()),
        frozen_ns=time.time_ns(),
        inputs=[*map(name_of, consent.inputs)],
        passed=sorted({*passed} - {SECRETS_VARIABLE}),
    )


def _with_files(
    plan: Plan, root: str, named: Sequence[str], python: str, words: Sequence[str]
) -> tuple[Plan, Tree]:
    """Find the project's folders and its packages, and list their files."""
    home = name_of(os.path.realpath(os.path.expanduser("~")))
    folder = plan.folder
    if not folder:
        raise JobError("A job cannot start in the root folder. Submit it from its project's.")
    if plan.is_script:
        around = repository.find_repository()
        if around and not is_within(home, [around]):
            folder = around
    # A home folder also holds other projects, whose code is not this job's.
    is_project = plan.is_script and not is_within(home, [folder])
    limits = SCRIPT_LIMITS if is_project else TASK_LIMITS
    settings = [each for each in named_paths(words) if roles.CONFIGURATION.search(each)]
    roots = _outermost([folder, root, *named, *plan.inputs, *settings])
    project = scan_project(roots, limits["max_files"])
    files = list(named)
    if is_project:
        files += frozen_names(project, plan.folder)
    packages = find_packages(python, path_of(folder), [*map(path_of, files)], words)
    others = [*map(name_of, packages.outside)]
    project |= scan_project(others, limits["max_files"])
    code = [*named, *others, *map(name_of, packages.search_path)]
    values = {"root": root, "roots": _outermost([*roots, *others]), "packages": packages}
    values["code"] = [*code, folder, root] if is_project else code
    unnamed = (n for n in files if roles.CODE.search(n) and not is_within(n, code))
    values["ignored"] = repository.ignored_files(folder, unnamed)
    return plan.model_copy(update=values | limits), project


def _is_observed(words: Sequence[str]) -> bool:
    """Check for a Python command without an option that keeps `sitecustomize` from loading."""
    options = takewhile(lambda word: word.startswith("-"), words[1:])
    is_isolated = any(re.match(r"-[bBdiOPqsuvx]*[EIS]", each) for each in options)
    return bool(roles.PYTHON.fullmatch(words[0])) and not is_isolated


def _with_variables(
    plan: Plan, text: str, words: Sequence[str], consent: Consent, files: Collection[str]
) -> Plan:
    """Add the variables that the job might read, although they are not sent."""
    unsent = {n for n in consent.environment if not roles.MACHINE_VARIABLE.fullmatch(n)}
    unsent -= {*plan.passed}
    unusual: set[str] = set()
    if plan.is_script:
        unusual = unsent & consent.unusual_variables()
    needed = unsent
    if plan.inputs or not plan.is_script:
        needed = {n for n in unsent if n in unusual or n in text or n in " ".join(words)}
    if plan.is_python:  # Only the variables that its other programs read cannot be observed.
        others = _text_of(n for n in files if roles.CODE.search(n) and n[-3:] != ".py")
        needed = {name for name in needed if name in others}
    values = {"needed_variables": sorted(needed)}
    if plan.is_script:
        values["watched_variables"] = sorted(unsent)
        values["unusual_variables"] = sorted(unusual)
    return plan.model_copy(update=values)


def _text_of(files: Iterable[str]) -> str:
    """Return the text of code and configuration, without the lines that are only comments."""
    texts = []
    for name in files:
        with suppress(OSError), path_of(name).open(encoding="utf-8", errors="replace") as file:
            if not (roles.OF_TOOL.search(name) or ".egg-info/" in name):
                texts.append(re.sub(r"(?m)^[ \t]*#.*", "", file.read(1 << 20)))
    return "\n".join(texts)


def _given_runs(plan: Plan, project: Tree, run: str, words: Sequence[str]) -> list[str]:
    """Return the other runs that the job's arguments name, but its inputs do not."""
    runs = f"{run.rpartition('/')[0]}/"
    given = named_paths(words)
    return [
        name
        for name, item in project.items()
        if item.kind == "tool" and name.startswith(runs) and name != run
        if any(is_within(each, [name]) for each in given)
        if not any(is_within(each, [name]) for each in plan.inputs)
    ]


def _linked_code(plan: Plan, project: Tree) -> Tree:
    """Return the code in the outside folders to which the project links."""
    links = (n for n, item in project.items() if item.kind == "link" and not plan.inner_target(n))
    entries = (p for n in links if any(path_of(n).glob("*.py")) for p in path_of(n).glob("[!.]*"))
    found = scan_project(map(name_of, entries), MAX_LINKED_FILES)
    return {name: item for name, item in found.items() if roles.is_code(name, item)}


def _with_needs(plan: Plan, text: str, words: Sequence[str], consent: Consent) -> Plan:
    """Keep a job at home if its arguments or variables name a path outside its workspace."""

    def outside(*arguments: str) -> list[str]:
        return [name for name in named_paths(arguments) if not is_within(name, plan.roots)]

    values: dict[str, Any] = {}
    if plan.is_script:
        if plan.kind == "command":
            words = words[1:]  # The program itself may be anywhere.
        names = outside(*words, *consent.variables().values())
        if names:
            remedy = "Use a path in the project, or name it with --input."
            values["obstacle"] = f"It is given {path_of(names[0])}, outside the project. {remedy}"
        for name in consent.secrets:  # The reason above would show its value in the queue.
            if outside(consent.variables()[name]):
                values["obstacle"] = f"{name} is a path on this machine. Name it with --input."
        if os.name == "nt":
            values["posix_obstacle"] = why_only_on_windows(words, consent.variables())
    project = str(path_of(plan.roots[0]))
    if re.search(rf"{pattern_of(project)}(?![\w.-])", text):
        values["warning"] = (
            f"Its files name {project}, which is the project and not the job's copy of it. Use "
            "relative paths."
        )
    return plan.model_copy(update=values)


def _outermost(names: Sequence[str]) -> list[str]:
    return [n for n in dict.fromkeys(names) if not is_within(n.rpartition("/")[0], names)]


def code_files(job: Job) -> list[Path]:
    """Return the Python files that a job names or imports, with those of its rewards and tools."""
    root = Path(job.root).resolve()
    sources = []
    online = getattr(job.task, "online", None)
    if online:
        from coterie.llm.post_training.built_in_rewards import is_built_in

        sources = [name.rpartition(":")[0] for name in online.functions if not is_built_in(name)]
    for source in sources:
        if os.path.isabs(source):
            raise JobError(f"A queued job needs a copy of {source}. Name it by a relative path.")
    modules = read_modules(root, (each for each in sources if not each.endswith(".py")))
    names = [*read_sources(job), *modules, *(each for each in sources if each.endswith(".py"))]
    return [Path(os.path.normpath(root / name)) for name in names]
