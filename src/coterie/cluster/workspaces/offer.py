"""Decides whether another machine can run a job, and lists what that machine receives."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from coterie.cluster.transport.fetch.files import BlockServer
from coterie.cluster.transport.fetch.shared_folder import name_files
from coterie.cluster.workspaces import roles, tree
from coterie.cluster.workspaces.home import HomeWorkspace
from coterie.cluster.workspaces.messages import (
    Admission,
    Application,
    Entry,
    Terms,
    content_digest,
    entry_of,
    is_valid_name,
)
from coterie.cluster.workspaces.plan import Division
from coterie.cluster.workspaces.tree import is_within, parents_of, path_of
from coterie.config.hidden_secrets import SECRETS_VARIABLE
from coterie.machine.host.lent_agents import UMASK_VARIABLE
from coterie.runs.folder.written_files import key_of

NO_CODE = "Let that machine join with --accept-code."


class WorkspaceOffer:
    """Lists the files that a machine may download, and serves only their content."""

    def __init__(
        self, home: HomeWorkspace, variables: Mapping[str, str], words: Sequence[str]
    ) -> None:
        self._home = home
        self._plan = plan = home.plan
        self._variables = variables
        self.blocks = BlockServer()
        self.common = Admission(
            roots={str(path_of(name)): name for name in plan.roots},
            search_path=[*map(plan.name_of, plan.packages.search_path)],
            words=[*words],
            name=home.run.name,
            packages=plan.packages,
        )

    def divide(self) -> Division:
        return self._plan.divide(self._home.state.project, {*self._home.state.outputs})

    def terms(self) -> Terms:
        plan = self._plan
        if plan.kind == "built-in":
            return Terms(kind=plan.kind, variables=plan.passed)
        sent, withheld, _ = self.divide()
        return Terms(
            kind=plan.kind,
            folder=plan.folder,
            root=plan.root,
            withheld={*map(key_of, withheld)},
            offered={key_of(name) for name, item in sent.items() if item.kind != "folder"},
            folders={*map(key_of, {each for name in sent | withheld for each in parents_of(name)})},
            variables=sorted({*plan.needed_variables, *plan.watched_variables, *plan.passed}),
        )

    def for_home(self) -> Admission:
        values: dict[str, object] = {"python": self._plan.python, "path": str(self._home.path)}
        # On Windows, a workspace may lack the files in the folders above the project.
        values["has_reads"] = os.name == "nt" and self._plan.is_script
        return self.common.model_copy(update=values | {"variables": json.dumps(self._variables)})

    def for_other(self, machine: Application, may_go_home: bool) -> Admission:
        """Return the job's files and variables, or the reason why a machine does not get it."""
        plan = self._plan
        sent, withheld, needed = self.divide()
        same = {name for name in sent | withheld if self._has_same(machine, name)}
        files = {name for name, item in sent.items() if item.kind != "folder"}
        if refusal := self._refusal(machine, {*needed} - same, files - same):
            return Admission(refusal=refusal)
        names = [name for name in sent if name not in same]
        for name in (each for each in files - same if sent[each].kind != "file"):
            if not (sent[name].kind == "link" and plan.inner_target(name)):
                inside = tree.scan(self._home.path / name, f"{name}/")
                names += [each for each in inside if not roles.PRIVATE.search(each)]
        if plan.is_script:
            names += self._outputs(withheld)
        if odd := [ascii(plan.relative(name)) for name in names if not is_valid_name(name)]:
            return Admission(refusal=f"The name {odd[0]} cannot be sent. Rename that file.")
        missing = {each for name in {*withheld} - same for each in parents_of(f"{name}//")}
        passed = [*plan.passed, SECRETS_VARIABLE] if machine.accepts_code else []
        umask = self._variables.get(UMASK_VARIABLE)
        watched = self._differing(machine).intersection(plan.watched_variables)
        # A job that cannot go home may finish, so that its user can accept the result.
        is_strict = may_go_home or not plan.inputs
        is_observed_without_filter = plan.kind == "command" and plan.is_python
        values = {
            "places": [str(self._home.path), *self._home.state.places] * plan.is_script,
            "is_guarded": plan.kind == "task" or is_strict,
            "has_reads": plan.is_script,
            "umask": None if umask is None or os.name == "nt" else int(umask),
            "watched": sorted(watched),
            "required": sorted(watched if is_strict else ()),
            "needs_filter": plan.is_script and not (plan.inputs or is_observed_without_filter),
            "needs_same_packages": plan.is_script and may_go_home,
            "entries": self._entries(names),
            "same": {*map(key_of, same)},
            "missing": [*map(key_of, missing)],
            "variables": json.dumps({n: v for n, v in self._variables.items() if n in passed}),
        }
        return self.common.model_copy(update=values)

    def _has_same(self, machine: Application, name: str) -> bool:
        with suppress(OSError, KeyError):
            return machine.files[key_of(name)] == content_digest(self._home.path / name)
        return False

    def _differing(self, machine: Application) -> set[str]:
        return {n for n, v in self._variables.items() if machine.variables.get(n) != key_of(v)}

    def _refusal(self, machine: Application, needed: Collection[str], sent: Collection[str]) -> str:
        plan = self._plan
        differing = self._differing(machine)
        if obstacle := plan.obstacle or self._home.state.obstacle:
            return obstacle
        if plan.posix_obstacle and machine.place.startswith("/"):
            return plan.posix_obstacle
        if needed:
            return f"It might read {plan.shown(needed)}. {plan.how_to_send}"
        if names := name_files(differing.intersection(plan.needed_variables)):
            return f"It might read {names}. To send variables, name them with --env or --secret."
        if names := name_files(differing.intersection(plan.unusual_variables)):
            return (
                f"Its libraries might read {names}. To send variables, name them with --env. If no "
                "job of this project needs them, pass --remember once."
            )
        if machine.accepts_code:
            return ""
        if plan.kind == "command":
            return f"It is a command. {NO_CODE}"
        lacking = plan.shown(n for n in sent if self._home.state.project[n][:2] != ("file", 0))
        lacking = lacking or name_files(differing.intersection(plan.passed))
        return lacking and f"It needs the same {lacking}. {NO_CODE}"

    def _outputs(self, withheld: tree.Tree) -> list[str]:
        """Return what the job has written, except for withheld files that it changed or renamed."""
        stamps = {item.stamp for item in withheld.values()}
        return [
            name
            for name, item in self._home.changes().items()
            if item and item.stamp not in stamps and name not in withheld
            if not self._home.is_protected(name)
            if is_within(name, self._plan.roots) and not roles.PRIVATE.search(name)
            if item.kind != "link" or tree.link_target(self._home.path, name)
        ]

    def _entries(self, names: Sequence[str]) -> dict[str, Entry]:
        entries = {name: entry_of(self._home.path, name) for name in sorted({*names})}
        for name, entry in entries.items():
            if entry.info.blocks:
                self.blocks.add_described(self._home.path / name, entry.info)
        return entries
