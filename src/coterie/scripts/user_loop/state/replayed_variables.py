"""Saves how training has changed a script's variables, and gives another script those values."""

from __future__ import annotations

import json
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from types import CodeType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.errors import CheckpointError
from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.scripts.ranks.restore.assign import MISSING
from coterie.scripts.ranks.restore.capture import (
    SEPARATOR,
    SEQUENCES,
    SizeLimits,
    State,
    child,
    digest_of,
)
from coterie.scripts.ranks.restore.generators import GENERATOR_TYPES
from coterie.scripts.ranks.restore.script_state import readable
from coterie.scripts.user_loop.proxies import LoaderProxy
from coterie.scripts.user_loop.state.carried_variables import is_live
from coterie.scripts.user_loop.state.recent_values import RecentValues
from coterie.scripts.user_loop.state.script_capture import ScriptAssignment, ScriptCapture
from coterie.scripts.user_loop.state.script_variables import ScriptVariables, Variable
from coterie.training.serialization import pack_state, unpack_state

FRAMEWORK = ""  # the scope of the variables that a framework keeps
REGISTERED = "<registered>"
USER_OBJECTS = ("module", "callbacks", "metrics")  # within that scope
MAX_COPIED_BYTES = 256 << 20  # of the first values, to which a replay's changes are set back
_IGNORED = '["ignored", "", null]'
# A framework's flags and sums belong to one agent's role or share.
_OWN = ('["scalar", "builtins.bool"', '["tensor"', '["generator"')
_FLAG = _OWN[0]

Saved = dict[str, Any]


@dataclass
class Outcome:
    """The variables that a restoration has not given their values, by name."""

    lost: list[str] = field(default_factory=list)  # They cannot be saved.
    missing: list[str] = field(default_factory=list)  # The script no longer has them.
    withheld: list[str] = field(default_factory=list)  # They may hold samples.
    inexact: list[str] = field(default_factory=list)  # also those that only figures need
    replaced: set[str] = field(default_factory=set)  # the names that now have other objects


class ReplayedVariables:
    """Compares a script's variables with those that it had when training began.

    Only changes are saved, so that a resumed script keeps new settings such as more epochs.
    The `registered` objects are left out, because they are restored through their state dicts.
    """

    def __init__(
        self,
        weights: Callable[[], Mapping[str, Tensor]],
        script: ScriptVariables,
        key: SampleKey,
        framework: Callable[[], dict[str, Any]] = dict,
        registered: Mapping[str, object] | None = None,
    ) -> None:
        self._weights = weights
        self._key = key
        self._framework = framework
        self._registered = registered or {}
        self._folder = json.dumps(os.path.join(os.getcwd(), ""))[:-1]  # as a path begins in a node
        self._num_objects = SizeLimits.num_objects
        self._start: State | None = None
        try:
            first = self.capture(script)
        except CheckpointError:  # Its many lists hold data.
            self._num_objects = 100
            first = self.capture(script)
        self._first_ids = {path: id(value) for path, value in first.values.items()}
        self._start = self.start = State(first.state.nodes, {}, first.state.identities)
        num_bytes = 0
        for digest, tensor in sorted(first.state.tensors.items(), key=lambda e: e[1].nbytes):
            if (num_bytes := num_bytes + tensor.nbytes) <= MAX_COPIED_BYTES:
                self.start.tensors[digest] = tensor.to("cpu", copy=True)
        self._restored_nodes = (
            self.capture(script, True).state.nodes if registered else self.start.nodes
        )

    def capture(self, script: ScriptVariables, has_registered: bool = False) -> ScriptCapture:
        """Describe the variables that the script may still read."""
        roots = {FRAMEWORK: dict(self._framework())}
        for scope, (owner, _) in script.scopes.items():
            roots[scope] = {
                name: value
                for name, value in list(owner.items())
                if name[:2] != "__" and self._is_wanted(script, scope, name, value)
            }
        others = set(map(id, _generators_of_loaders(roots)))
        # An object keeps the path that it had at the start, also while it is an argument.
        known = self._start.nodes if self._start else {}
        order = sorted(roots, key=lambda scope: (scope not in known, scope == FRAMEWORK))
        ordered: dict[str, Any] = {scope: roots[scope] for scope in order}
        if has_registered:
            ordered[REGISTERED] = dict(self._registered)
        else:
            others |= set(map(id, self._registered.values()))
        weights = {child("<weights>", name): each for name, each in self._weights().items()}
        return ScriptCapture(ordered, self._start, weights, others, self._num_objects)

    def _is_wanted(self, script: ScriptVariables, scope: str, name: str, value: object) -> bool:
        if self._start is None or type(value) in (int, float) or script.is_live(scope, name):
            return True
        return id(value) == self._first_ids.get(child(scope, name))  # Other paths may lead to it.

    # -- saving -----------------------------------------------------------------------------------

    def save(self, script: ScriptVariables) -> Saved:
        """Return the changes. Their tensors share memory with the script."""
        try:
            present = self.capture(script)
        except CheckpointError:
            return {"is_too_large": True}
        new = present.changes([*script.scopes, FRAMEWORK])
        kept = sorted({_root(path) for path in new.nodes if self.is_kept(script, path)})
        averages = self._weight_copies(present, new.nodes)
        texts = {text for code, _ in script.sites.values() for text in _texts_in(code)}
        firsts = {id(each()) for each in self.start.identities.values()}
        first_digests = set(map(_digest_in, self.start.nodes.values()))
        shared = {json.loads(node)[2] for node in new.nodes.values() if node.startswith('["alias"')}
        public, private = State(), State()
        for path, node in new.nodes.items():
            value = present.values[path]
            digest = _digest_in(node)
            is_known = digest and id(value) in firsts and digest in first_digests
            is_state = _root(path) in kept
            is_alone = digest and not (is_state or is_known or path in shared)
            if is_alone and _needs_size_only(script, path):
                zeros = torch.zeros_like(new.tensors[digest], device="cpu")
                public.nodes[path] = node.replace(digest, name := digest_of(zeros))
                public.tensors[name] = zeros
                continue
            is_open = is_known or _is_buffer(path) or (is_state and path in averages)
            is_open = is_open or node.startswith('["ignored"')  # Such a node has only a type.
            part = private if not is_open and _may_hold_samples(value, is_state, texts) else public
            part.nodes[path] = node
            if digest and not is_known:
                part.tensors[digest] = new.tensors[digest]
        saved = {"nodes": public.nodes, "tensors": public.tensors, "folder": self._folder}
        saved |= {"kept": kept, "first": [root for root in kept if root in self.start.nodes]}
        return saved | {"samples": (private.nodes, private.tensors)}

    def averages(self, script: ScriptVariables) -> list[str]:
        """Name the variables and registered objects that hold changing copies of the weights."""
        present = self.capture(script, has_registered=True)
        nodes = present.state.nodes
        changed = [path for path, node in nodes.items() if node != self._restored_nodes.get(path)]
        copies = self._weight_copies(present, changed)
        return _names([path for path in copies if not path.endswith(child("", "grad"))])

    def _weight_copies(self, present: ScriptCapture, paths: Collection[str]) -> set[str]:
        """Return the paths of tensors like a weight that were there at first, or come in a set."""
        shapes = {each.shape for each in present.weights.values()}
        by_root = defaultdict[str, dict[str, Any]](dict)
        for path in paths:
            if isinstance(value := present.values[path], Tensor) and value.shape in shapes:
                by_root[_root(path)][path] = value.shape
        return {
            path
            for found in by_root.values()
            for path in found
            if self._are_all_weights(found.values()) or _digest_in(self.start.nodes.get(path, ""))
        }

    def _are_all_weights(self, shapes: Collection[Any]) -> bool:
        trained = [each.shape for each in self._weights().values() if each.requires_grad]
        return len(trained) > 1 and Counter(trained) <= Counter(shapes)

    def seal(self, saved: Saved) -> Saved:
        """Encrypt the values that may hold samples, so that the changes can leave this process."""
        if "samples" not in saved:
            return saved
        sealed = dict(saved)
        nodes, tensors = sealed.pop("samples")
        if nodes:
            data = self._key.seal(pack_state([nodes, tensors]))
            sealed["sealed"] = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            sealed["private"] = {path: bool(_digest_in(node)) for path, node in nodes.items()}
        return sealed

    def is_kept(self, script: ScriptVariables, path: str) -> bool:
        """Return whether later steps may use the variable that a path begins with."""
        scope, name, *_ = *path.split(SEPARATOR), ""
        if scope == FRAMEWORK or not name:
            return name in USER_OBJECTS
        if not script.is_kept(scope, name):
            return False
        # A function without a loop of its own is called anew for each step.
        return script.has_loop(scope) or scope in self.start.nodes

    def is_new_batch(self, root: str, value: object) -> bool:
        """Return whether a variable was set after training began, and holds samples."""
        tensors = [each for each in tree_leaves(value) if isinstance(each, Tensor) and each.ndim]
        is_new = self.start.nodes.get(root, _FLAG).startswith('["scalar",')
        shapes = [each.shape for each in tensors]
        return is_new and bool(shapes) and not self._are_all_weights(shapes)

    def user_objects(self) -> list[object]:
        """Return the script's own objects among those that a framework keeps."""
        return [value for name, value in self._framework().items() if name in USER_OBJECTS[:2]]

    def changed(self, script: ScriptVariables, present: ScriptCapture, is_own: bool) -> Saved:
        """Describe the variables that later steps use, and that training has changed, by name.

        `is_own` leaves out the changes that this script has only received.
        """
        before = self._restored_nodes if is_own else self.start.nodes
        changes = dict[str, str]()
        for path, node in present.state.nodes.items():
            is_new = node != before.get(path) and not node.startswith('["ignored"')
            if is_new and self.is_kept(script, path):
                name = readable(_root(path))
                changes[name] = changes.get(name, "") + node
        return changes

    # -- restoring --------------------------------------------------------------------------------

    def restore(
        self,
        saved: Saved,
        script: ScriptVariables,
        is_main: bool,
        is_own: Callable[[str, Any], bool] = lambda root, value: False,
    ) -> Outcome:
        """Assign the saved values, except to the variables for which `is_own` returns True."""
        if "nodes" not in saved:
            return Outcome(lost=["its variables, which hold too many objects"])
        kept = set(saved.get("kept", ()))
        present = self.capture(script)
        nodes, tensors, withheld = self._unseal(saved)
        own = [path for path, each in present.values.items() if path == _root(path)]
        own = [path for path in own if SEPARATOR in path and is_own(path, present.values[path])]
        withheld = [path for path in withheld if _root(path) not in own]
        needed = [path for path in withheld if _root(path) in kept and saved["private"][path]]
        unsaved = (
            k for k, v in nodes.items() if v.startswith('["opaque"') and _root(k) not in kept
        )
        batch = [path for path in unsaved if hasattr(type(present.values.get(path)), "to")]
        nodes |= dict.fromkeys([*own, *withheld], _IGNORED)
        for path, node in () if is_main else present.state.nodes.items():
            if _belongs_to_role(path, node, kept):
                nodes[path] = _IGNORED
        device = next(iter(present.weights.values())).device
        assignment = ScriptAssignment(present, State(nodes, tensors), device)
        self._assign(assignment, present, script, saved["nodes"])
        lost = batch + [path for path in assignment.lost if _root(path) in kept]
        first = saved.get("first", ())
        missing = [r for r in first if r not in self.start.nodes and r not in present.values]
        self._restored_nodes = self.capture(script, has_registered=True).state.nodes
        return Outcome(
            _names(lost), _names(missing), _names(needed), _names(withheld), assignment.replaced
        )

    def _unseal(self, saved: Saved) -> tuple[dict[str, str], dict[str, Tensor], list[str]]:
        """Return the nodes, the tensors, and the paths that this agent may not read."""
        more_nodes, more_tensors = saved.get("samples", ({}, {}))
        withheld = [*saved.get("private", ())]
        if withheld and (data := self._key.open(saved["sealed"].numpy().tobytes())):
            more_nodes, more_tensors = unpack_state(data)
            withheld = []
        nodes = saved["nodes"] | more_nodes
        moved = {path: node.replace(saved["folder"], self._folder) for path, node in nodes.items()}
        return moved, saved["tensors"] | more_tensors, withheld

    def _assign(
        self,
        assignment: ScriptAssignment,
        present: ScriptCapture,
        script: ScriptVariables,
        nodes: Mapping[str, str],
    ) -> None:
        scopes = script.scopes | {FRAMEWORK: (self._framework(), None)}
        for scope in filter(scopes.__contains__, nodes):
            owner, frame = scopes[scope]
            values = dict(present.values[scope])
            for name, value in assignment.restore(scope, values).items():
                if value is not owner.get(name, MISSING):
                    Variable(owner, name, frame).assign(value)
                if isinstance(value, dict) and hasattr(value, "__dataclass_fields__"):
                    vars(value).update(value)  # A `ModelOutput` also has its items as attributes.

    def tensors_beyond(self, recent: RecentValues, saved: Saved) -> list[Tensor]:
        """Return the registered and the restored tensors that `recent` could not set back."""
        present = self.capture(recent.variables, has_registered=True)
        changed = {*saved.get("nodes", ()), *saved.get("private", ())}
        return [
            value
            for path, value in present.values.items()
            if _digest_in(present.state.nodes[path]) and isinstance(value, Tensor)
            if self.is_kept(recent.variables, path) and not recent.covers(value)
            if path in changed or path not in self.start.nodes
        ]

    def beyond(
        self, recent: RecentValues, before: ScriptCapture, after: ScriptCapture
    ) -> list[str]:
        """Name what has changed between two captures, and what `recent` could not set back."""
        names = set()
        for path, node in before.state.nodes.items():
            if after.state.nodes.get(path, node) == node or path.endswith(child("", "grad")):
                continue
            holder = path if after.values[path] is before.values[path] else _parent(path)
            value = before.values.get(holder)
            is_in_place = SEPARATOR in holder and value is after.values[holder]
            is_state = self.is_kept(recent.variables, path)
            is_moved = '["alias"' in (node[:8], after.state.nodes[path][:8])
            if is_in_place and is_state and not (is_moved or recent.covers(value)):
                names.add(path)
        return _names(names)


def _names(paths: Collection[str]) -> list[str]:
    return sorted({f"`{readable(_root(path))}`" for path in paths})


def _root(path: str) -> str:
    """Return the path of the variable that holds a value."""
    return SEPARATOR.join(path.split(SEPARATOR, 2)[:2])


def _parent(path: str) -> str:
    return path.rpartition(SEPARATOR)[0]


def _digest_in(node: str) -> str:
    return json.loads(node)[2]["digest"] if node.startswith('["tensor"') else ""


def _needs_size_only(script: ScriptVariables, path: str) -> bool:
    scope, name, *inner = path.split(SEPARATOR)
    site = script.sites.get(scope)
    return site is not None and not inner and not is_live(*site, name, counts_sizes=False)


def _is_buffer(path: str) -> bool:
    return _parent(path).endswith((child("", "_buffers"), child("", "_parameters")))


def _may_hold_samples(value: Any, is_kept: bool, texts: set[str]) -> bool:
    """Return False for a single number, for the script's own text and for a history of those."""
    if isinstance(value, Tensor | np.ndarray):
        return value.ndim > 0 and not (is_kept and value.shape == (1,))
    if isinstance(value, str):
        return value not in texts
    if isinstance(value, SEQUENCES):
        items = [each for each in value if isinstance(each, str | int | float)]
        has_text = any(isinstance(each, str) and each not in texts for each in items)
        return len(items) == len(value) > 0 and (has_text or not is_kept)
    return False


def _texts_in(code: CodeType | tuple[Any, ...]) -> Iterator[str]:
    for each in code.co_consts if isinstance(code, CodeType) else code:
        if isinstance(each, str):
            yield each
        elif isinstance(each, CodeType | tuple):
            yield from _texts_in(each)


def _belongs_to_role(path: str, node: str, kept: Collection[str]) -> bool:
    """Return whether an agent that does not run the main process keeps its own value."""
    if _root(path) in kept:
        return False
    is_framework = path.startswith(FRAMEWORK + SEPARATOR)
    return node.startswith(_OWN if is_framework else _FLAG)  # as after `saves = me.is_first`


def _generators_of_loaders(roots: Mapping[str, Mapping[str, Any]]) -> Iterator[object]:
    """Yield the generators that shuffle samples, which the run's order of batches restores."""
    for value in (value for root in roots.values() for value in root.values()):
        if issubclass(type(value), DataLoader | LoaderProxy):
            yield from (getattr(each, "generator", None) for each in (value, value.sampler))


def belongs_to_episode(root: str, value: object) -> bool:
    """Return whether a variable of `me.rollouts` stays with this agent's own environments."""
    is_environment = hasattr(type(value), "step") and hasattr(type(value), "reset")
    return is_environment or isinstance(value, (Tensor, np.ndarray, *GENERATOR_TYPES))
