"""Offers a run's code, inputs and declared variables to Ray's nodes or to machines that join.

The workspace's plan decides what may be sent, as in a pool. A direct run has no copy at home, so
the files come from the project itself, and a script's outputs return as from any joined machine.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil

from coterie.cluster.transport.control import admission
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.files import BLOCK_BYTES, BlockServer
from coterie.cluster.transport.fetch.shared_folder import name_files
from coterie.cluster.workspaces import messages, repository, roles, tree
from coterie.cluster.workspaces.consent import Consent
from coterie.cluster.workspaces.lacks import users_path
from coterie.cluster.workspaces.messages import Admission, Application, Entry, Terms
from coterie.cluster.workspaces.node_workspace import Lacked, ProjectAccess, inode_of
from coterie.cluster.workspaces.observer import CACHE_VARIABLE
from coterie.cluster.workspaces.offer import NO_CODE
from coterie.cluster.workspaces.packages import find_packages
from coterie.cluster.workspaces.plan import Plan
from coterie.cluster.workspaces.snapshot import frozen_names
from coterie.cluster.workspaces.tree import Tree, is_within, name_of, parents_of, path_of
from coterie.config.hidden_secrets import SECRETS_VARIABLE
from coterie.config.job import Job
from coterie.config.user_code import called_names, read_sources
from coterie.errors import JobError
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.run_folder import first_step_s
from coterie.runs.folder.written_files import RECORDS_FOLDER, WrittenFiles, key_of, stamp_of

GIVEN_VARIABLE = "COTERIE_GIVEN_VARIABLES"  # the names with which the user's command has started
# These describe a node's place in the cluster, its threads and the caches of its libraries.
NODE_VARIABLE = re.compile(
    r"(RAY|KUBERAY|KUBERNETES|SLURMD?|KMP)_.*|RES_OPTIONS|(HF|TORCH|TRITON)\w*_CACHE(_DIR)?"
)
MAX_FILES = 1000  # A larger folder of data is sent or withheld as a whole.


def run_variables(job: Job) -> dict[str, str]:
    """Return the variables that a run with a workspace adds to its processes on this machine."""
    given = os.environ if job.agents.in_pool else psutil.Process().environ()
    return declared_variables(job) | {GIVEN_VARIABLE: "=".join(given)}


def declared_variables(job: Job) -> dict[str, str]:
    """Return the variables that may be sent. Raise JobError for a missing variable or input."""
    engine = job.engine
    consent = Consent(
        inputs=engine.inputs or [], env=engine.env or [], secrets=engine.secrets or []
    )
    always = (*roles.LIBRARY_VARIABLES, SECRETS_VARIABLE)
    return {name: os.environ[name] for name in always if name in os.environ} | consent.variables()


def plan_project(job: Job) -> Plan:
    """Find the folders and the code of a job that starts in the working folder."""
    root = name_of(Path(job.root).resolve())
    folder = name_of(Path.cwd()) or root or "_"
    code = [name_of(path_of(root) / name) for name in read_sources(job)]
    inputs = [*map(name_of, job.engine.inputs or ())]
    home = name_of(Path.home().resolve())
    projects = [repository.find_repository(), folder, root] if job.script else []
    # A home folder also holds other projects, whose code is not this job's.
    projects = [each for each in projects if each and not is_within(home, [each])]
    top = projects[0] if projects else folder
    files = [*code, *frozen_names(tree.scan_project(projects, MAX_FILES), folder)]
    modules = [re.split("[.:]", call)[0] for call in called_names(job)]
    packages = find_packages(sys.executable, path_of(top), [*map(path_of, files)], modules)
    code += map(name_of, packages.outside)
    has_code = code or any(Path(p, m).exists() for p in packages.search_path for m in modules)
    roots = [top, folder, root, *code, *inputs] if has_code else inputs
    code += map(name_of, packages.search_path)
    unnamed = (name for name in files if roles.CODE.search(name) and not is_within(name, code))
    return Plan(
        kind="script" if job.script else "task" if has_code else "built-in",
        python=sys.executable,
        private_folder="",
        store="",
        packages=packages,
        folder=folder,
        root=root or folder,
        roots=[*filter(None, dict.fromkeys(roots))],
        code=[*code, *projects],
        ignored=repository.ignored_files(top, unnamed),
        inputs=inputs,
    )


class ProjectOffer:
    """Serves what nodes may receive, and judges what the job has missed on them."""

    def __init__(self, job: Job, run_folder: Path) -> None:
        self._plan = plan_project(job)
        self._run_folder = run_folder.resolve()
        self._is_on_ray = job.engine.kind == "ray"
        self._variables = declared_variables(job)
        words = (word.rpartition("=")[2] for word in (job.script.args if job.script else ()))
        self._named_paths = [name_of(word) for word in words if os.path.isabs(word)]
        self._written = WrittenFiles(Path.cwd(), run_folder / RECORDS_FOLDER)
        self._unsent_by_agent: dict[str, list[str]] = {}
        self._sought_results: dict[str, str] = {}  # messages by the names of the files
        self._blocks = BlockServer()
        # A node that joins late must get the code of the run's start, even if it has been edited.
        self._frozen: dict[str, Entry] = {}
        self._frozen_blocks: dict[bytes, bytes] = {}
        self._sent, self._withheld = self._divide()
        for name in frozen_names(self._sent, self._plan.folder):
            if 0 < (entry := self._entry(name)).info.num_bytes <= BLOCK_BYTES:
                self._frozen[name] = entry
                self._frozen_blocks[entry.info.blocks[0].encode()] = path_of(name).read_bytes()

    def describe(self) -> str:
        """List what nodes can receive, or return "" if there is nothing."""
        files = {name for name, item in self._sent.items() if item.kind != "folder"}
        code = {name for name in files if roles.CODE.search(name)}
        listed = {
            "code": self._plan.shown(code),
            "inputs": self._plan.shown(files - code),
            "variables": name_files(self._variables.keys() - {SECRETS_VARIABLE}),
        }
        text = "; ".join(f"the {kind} {names}" for kind, names in listed.items() if names)
        if self._plan.is_script and self._withheld:
            text += f"; but not {self._plan.shown(self._withheld)}"
        return text

    def provide(self, broker: FetchBroker) -> None:
        """Respond to the machines that a broker admits."""
        broker.provide(messages.TERMS, lambda agent, body: self._terms().encode())
        broker.provide(messages.ENTER, self._admit)
        broker.provide(messages.BLOCKS, self._block)

    @contextmanager
    def serving(self, host: str) -> Iterator[ProjectAccess]:
        """Respond to nodes on a free port, with encryption, which Ray's own connections lack."""
        keys = CoordinatorKeys.make()
        admitted = admission.Admission(frozenset({keys.join_key.agent_public}))
        with closing(FetchBroker(host, keys, admitted)) as broker:
            self.provide(broker)
            folders = (Path.cwd(), self._run_folder)
            inodes = {str(folder): inode_of(str(folder)) for folder in folders}
            yield ProjectAccess(broker.address, keys.join_key.text(), self._plan.roots, inodes)

    def judge(self, agent: str, lacked: Lacked) -> Iterator[tuple[bool, str]]:
        """Yield whether the run must stop, and a message, for each kind of thing that it missed."""
        place = f"the Ray node of {agent}" if self._is_on_ray else agent
        if self._is_on_ray and (names := ", ".join(self._unsent_by_agent.pop(agent, ()))):
            # Native code and copies of the environment read variables without leaving a record.
            text = f"A Ray node lacks your values of {names}. Send what the job needs with --env."
            yield False, text
        if names := name_files(lacked.variables):
            text = (
                f"The job has read the variable {names}, which is missing or different on "
                f"{place}. Send it with --env or --secret, or unset it here."
            )
            yield True, text
        _, withheld = self._divide() if lacked.files else ({}, {})
        for name in lacked.files:
            missed = [n for n in withheld if is_within(n, [name]) or is_within(name, [n])]
            if is_within(name, self._other_runs()) or self._outside_project(str(path_of(name))):
                missed = [name]
            if missed and path_of(name).exists():
                is_declared = is_within(name, self._plan.inputs)
                remedy = self._plan.how_to_send if is_declared else "Send it with --input."
                text = (
                    f"The script has looked for {self._plan.shown(missed)}, which {place} lacks. "
                    f"{remedy}"
                )
                # Libraries list their output folder, and check for a file before they replace it.
                if not (first_step_s(self._run_folder) and all(map(self._is_result, missed))):
                    yield True, text
                elif path_of(name).is_file():
                    self._sought_results[name] = text
        for name in filter(None, map(self._outside_project, lacked.absolute_paths)):
            if is_within(name, self._named_paths) or not is_within(name, _cache_folders()):
                text = (
                    f"The script has looked for {path_of(name)}, which {place} lacks. "
                    "Put it on every machine, or use a relative path and send it with --input."
                )
                yield True, text

    def missed_result(self) -> str:
        """Return an error message if the script needed an earlier run's file that was not sent.

        The message is empty otherwise. Call this at the end, because a file that the script has
        since written again does not count.
        """
        sought = [*self._sought_results.items()]
        return next((text for name, text in sought if self._is_result(name)), "")

    def _outside_project(self, path: str) -> str:
        """Return a path's name if the user has files there, outside the project and the run."""
        if not (here := users_path(path)):
            return ""
        name = name_of(here)
        ours = [*self._plan.roots, name_of(self._run_folder)]
        is_ours = is_within(name, ours) or any(is_within(each, [name]) for each in ours)
        return "" if is_ours else name

    def _other_runs(self) -> list[str]:
        """Return the folders of earlier runs, which a plan counts as neither sent nor withheld."""
        logs = self._run_folder.parent.glob(f"*/{EVENTS_FILE}")
        names = (name_of(log.parent) for log in logs if log.parent != self._run_folder)
        inputs = self._plan.inputs
        return [name for name in names if not any(is_within(each, [name]) for each in inputs)]

    def _is_result(self, name: str) -> bool:
        """Return whether an earlier run has written a file."""
        records = (each.get(self._plan.relative(name)) for each in self._written.other_runs())
        return any(each and each.stamp == stamp_of(path_of(name)) for each in records)

    def _divide(self) -> tuple[Tree, Tree]:
        """Return what may be sent and what may not. Agents exchange the run's outputs."""
        plan = self._plan
        outputs = {plan.name_at(n) for n in self._written.records.all() if self._written.own(n)}
        project = tree.scan_project(plan.roots, MAX_FILES)
        own_folder = [name_of(self._run_folder)]  # A scan recognises it only once it has a log.
        project = {
            n: item for n, item in project.items() if not (n in outputs or is_within(n, own_folder))
        }
        sent, withheld, _ = plan.divide(project)
        return sent, withheld

    def _unsent_variables(self) -> list[str]:
        if self._plan.kind == "built-in":
            return []
        own = (roles.MACHINE_VARIABLE, NODE_VARIABLE)
        names = os.environ.keys() - self._variables.keys()
        return sorted(name for name in names if not any(each.fullmatch(name) for each in own))

    def _terms(self) -> Terms:
        sent, withheld = self._divide()
        return Terms(
            kind=self._plan.kind,
            folder=self._plan.folder,
            root=self._plan.root,
            withheld={*map(key_of, withheld)},
            offered={key_of(name) for name, item in sent.items() if item.kind != "folder"},
            folders={key_of(each) for name in sent | withheld for each in parents_of(name)},
            variables=[*self._unsent_variables(), *self._variables],
        )

    def _admit(self, agent: str, body: bytes) -> bytes:
        node = Application.decode(body)
        sent, withheld = self._divide() if node.place else ({}, {})
        same = {name for name in sent | withheld if self._has_same(node, name)}
        if not node.accepts_code:
            return Admission(refusal=self._refusal(node, sent, same)).encode()
        missing = {each for name in withheld.keys() - same for each in parents_of(f"{name}//")}
        missing.update(form for name in self._other_runs() for form in (name, f"{name}/"))
        unsent = self._unsent_variables()
        watched = [name for name in unsent if node.variables.get(name) != key_of(os.environ[name])]
        required = sorted(_given_variables().intersection(watched))
        self._unsent_by_agent[agent] = watched
        names = self._with_contents({name: sent[name] for name in sent.keys() - same})
        return Admission(
            entries={name: self._entry(name) for name in sorted(names)},
            same={*map(key_of, same)},
            missing=[*map(key_of, missing)],
            roots={str(path_of(name)): name for name in self._plan.roots},
            search_path=[*map(name_of, self._plan.packages.search_path)],
            variables=json.dumps(self._variables),
            watched=watched,
            required=required,
        ).encode()

    def _refusal(self, node: Application, sent: Tree, same: set[str]) -> str:
        """Return why a machine that receives nothing cannot run the job with what it has, or ""."""
        inputs = (
            n for n, i in sent.items() if i.kind != "folder" and is_within(n, self._plan.inputs)
        )
        variables = self._variables.keys() - {SECRETS_VARIABLE}
        differing = [n for n in variables if node.variables.get(n) != key_of(self._variables[n])]
        lacking = self._plan.shown({*inputs} - same) or name_files(differing)
        return lacking and f"It needs the same {lacking}. {NO_CODE}"

    def _has_same(self, node: Application, name: str) -> bool:
        with suppress(OSError, KeyError):
            return node.files[key_of(name)] == messages.content_digest(path_of(name))
        return False

    def _with_contents(self, sent: Tree) -> Iterable[str]:
        """Add the files in large and linked folders."""
        names = {*sent}
        for name in (n for n, i in sent.items() if i.kind != "folder" and path_of(n).is_dir()):
            inside = tree.scan(path_of(name), f"{name}/")
            names.update(each for each in inside if not roles.PRIVATE.search(each))
        return names

    def _entry(self, name: str) -> Entry:
        if name in self._frozen:
            return self._frozen[name]
        if not messages.is_valid_name(name):
            raise JobError(f"The name {name!a} cannot be sent. Rename that file.")
        path = path_of(name).resolve()
        entry = messages.entry_of(path.parent, path.name)
        if entry.info.blocks:
            self._blocks.add_described(path, entry.info)
        return entry

    def _block(self, agent: str, block: bytes) -> bytes:
        return self._frozen_blocks.get(block) or self._blocks.respond(agent, block)


def _cache_folders() -> list[str]:
    """Return the folders that the user has named as caches, which libraries fill on each node."""
    folders = (value for name, value in os.environ.items() if CACHE_VARIABLE.fullmatch(name))
    return [name_of(each) for each in folders if os.path.isabs(each)]


def _given_variables() -> set[str]:
    """Return the names of the variables with which the user's command has started.

    Libraries set later ones here and on the nodes alike, so only the job's own code can miss those.
    """
    return {*os.environ.get(GIVEN_VARIABLE, "").split("=")}
