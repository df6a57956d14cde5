"""Patches a library for the script that runs in this thread, and checks the library's version.

A patch stays in place for the whole process. It calls the library's own code in other threads, and
in a script that has called `coterie.join()`.
"""

from __future__ import annotations

import functools
import inspect
import re
import sys
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NoReturn, TypeVar

import torch

from coterie.cluster.transport.control.rank_messages import Relaunch
from coterie.config.job import Launcher
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.machine.dependencies.private_names import missing_error
from coterie.scripts.user_loop.group_agent import GroupAgent, ScriptContext
from coterie.sync.real_ranks import is_plain, unsupported_transform

T = TypeVar("T")
REAL_RANKS_REMEDY = (
    "To run the script as under torchrun, start a new run with --script-mode real-ranks."
)


class RealRanksNeeded(JobError):
    """The script does something that shared batches cannot do, but that works under torchrun.

    The message says what that is. Before the first step, the run starts again with real ranks.
    """


@dataclass
class AdaptedScript:
    """A script that `coterie run` started, and what the adapters know about it."""

    me: GroupAgent
    context: ScriptContext
    has_joined: bool = False  # whether the script has called `coterie.join()`
    has_framework: bool = False  # whether it has begun to use one whose batches can be shared
    has_asked_for_rank: bool = False
    may_train: bool = False  # whether it has created an optimizer or a trainer
    _states: dict[Any, Any] = field(default_factory=dict)

    def join(self) -> GroupAgent:
        """Return the agent to the script. Adapters step aside, unless one is training already."""
        self.has_framework = True
        self.has_joined |= self.me.things is None
        return self.me

    @property
    def launcher(self) -> Launcher:
        """How the script was expected to be started when it began."""
        assert self.context.job.script is not None
        return self.context.job.script.launcher

    @property
    def may_run_unshared(self) -> bool:
        """Whether the options allow a mode in which Coterie exchanges nothing."""
        job = self.context.job
        return job.script_mode == "auto" and is_plain(job.strategy)

    @property
    def may_run_alone(self) -> bool:
        """Whether a pool runs the script in one process, so that it need not share its training."""
        job = self.context.job
        is_single = job.num_ranks == job.agents.num_requested == 1
        # Without the adapters, nothing would load the weights of --from.
        return job.agents.in_pool and self.may_run_unshared and is_single and not job.start_from

    def continue_alone(self) -> bool:
        """Let the script continue without adapters if it may, and return whether it does."""
        if self.may_run_alone and self.me.things is None:
            self.has_joined = self.me.trains_by_itself = True
            self.me.end_set_up()
            torch.set_flush_denormal(False)  # as under plain Python
        return self.me.trains_by_itself

    def relaunch(self, launcher: Launcher, reason: str, is_alone: bool = False) -> None:
        """Start the script again on all agents, or return if it has already taken a step.

        Raises:
            JobError: If the script needs real ranks, but the options rule them out.
        """
        if self.me.trains_by_itself or (self.me.has_begun() and self.me.loop.num_step_calls):
            return
        job = self.context.job
        if job.script_mode != "shared-batches":
            self.context.relaunch(
                Relaunch(earlier=self.launcher, launcher=launcher, reason=reason, is_alone=is_alone)
            )
        elif launcher == "torchrun":
            transform = unsupported_transform(job.strategy)
            row = "real-ranks/strategy" if transform else "script/torchrun"
            raise JobError(f"{reason} {unsupported(row, transform)}") from None

    def use_real_ranks(self, reason: str) -> NoReturn:
        """Start again with real ranks, or raise JobError if the user has to choose them."""
        if self.context.job.script_mode == "auto":
            self.relaunch("torchrun", reason)
        raise JobError(f"{reason} {REAL_RANKS_REMEDY}") from None

    def note_divided_work(self, how: str) -> None:
        """Start a script that only infers again with real ranks, so that no item is repeated."""
        is_open = self.may_run_unshared and self.launcher in ("unknown", "python")
        if is_open and not (self.may_train or self.may_run_alone or self.me.has_begun()):
            self.relaunch("inference", f"The script divides its work with {how}.")

    def state(self, kind: Callable[[], T]) -> T:
        """Return this script's instance of an adapter's class, and create it on first use."""
        if kind not in self._states:
            self._states[kind] = kind()
        found: T = self._states[kind]
        return found


current_script: ContextVar[AdaptedScript] = ContextVar("current_script")


def adapted_script() -> AdaptedScript | None:
    """Return this thread's script, or None if the libraries must behave as usual."""
    script = current_script.get(None)
    return None if script is None or script.has_joined else script


@dataclass
class Library:
    """A library that an adapter patches, from its oldest supported version to the next major."""

    name: str  # of its top-level module
    min_version: tuple[int, int]
    _missing: list[str] = field(default_factory=list)

    def patch(self, root: Any, path: str, replacement: Callable[..., Any]) -> None:
        """Replace a function, method or property with `replacement(script, original, *args)`.

        The path may contain dots. If it is missing, `require_supported` reports that, because a
        script may import the library without training with it.
        """
        *parents, name = path.split(".")
        owner = functools.reduce(lambda each, part: getattr(each, part, None), parents, root)
        found = inspect.getattr_static(owner, name, None)
        original = found.fget if isinstance(found, property) else found
        if owner is None or original is None:
            self._missing.append(f"{root.__name__}.{path}")
            return

        @functools.wraps(original)
        def patched(*args: Any, **options: Any) -> Any:
            if (script := adapted_script()) is None:
                return original(*args, **options)
            try:
                return replacement(script, original, *args, **options)
            except RealRanksNeeded as error:  # The script must not get to handle it.
                script.use_real_ranks(str(error))

        setattr(owner, name, found.getter(patched) if isinstance(found, property) else patched)

    def expect(self, owner: Any, *names: str) -> None:
        """Note which of these attributes, which the adapter uses, are missing."""
        self._missing += [f"{owner.__name__}.{name}" for name in names if not hasattr(owner, name)]

    def require_supported(self) -> None:
        """Raise JobError unless the adapter supports the version that the script has imported."""
        version = str(sys.modules[self.name].__version__)
        major, minor = self.min_version
        numbers = tuple(map(int, re.findall(r"\d+", version)[:2]))
        if not self.min_version <= numbers < (major + 1, 0):
            raise JobError(
                f"The script trains with {self.name} {version}, which Coterie does not support. "
                f"Install '{self.name}>={major}.{minor},<{major + 1}'."
            )
        if self._missing:
            raise missing_error(self.name, *self._missing)


def announce_batch_size(me: GroupAgent, framework: str, batch_size: int, accumulate: int) -> None:
    """State the global batch size on the run's screen."""
    parts = f" ({accumulate} accumulated batches of {batch_size:,})" if accumulate > 1 else ""
    me.print(
        f"The script uses {framework}. The agents share its global batch size of "
        f"{batch_size * accumulate:,}{parts}."
    )
