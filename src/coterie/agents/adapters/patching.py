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
from typing import Any, TypeVar

from coterie.agents.user_loop.group_agent import GroupAgent
from coterie.errors import JobError

T = TypeVar("T")


class RealRanksNeeded(JobError):
    """The script does something that shared batches cannot do, but that works under torchrun.

    The message says what that is. Before the first step, the run starts again with real ranks.
    """


@dataclass
class AdaptedScript:
    """A script that `coterie run` started, and what the adapters know about it."""

    me: GroupAgent
    has_joined: bool = False  # whether the script has called `coterie.join()`
    _states: dict[Any, Any] = field(default_factory=dict)

    def join(self) -> GroupAgent:
        """Return the agent to the script. Adapters step aside, unless one is training already."""
        self.has_joined |= self.me.things is None
        return self.me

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

    def patch(self, owner: Any, name: str, replacement: Callable[..., Any]) -> None:
        """Replace a function, method or property with `replacement(script, original, *args)`.

        A missing name is reported by `require_supported`, because a script may import the library
        without training with it.
        """
        found = inspect.getattr_static(owner, name, None)
        original = found.fget if isinstance(found, property) else found
        if original is None:
            self._missing.append(f"{owner.__name__}.{name}")
            return

        @functools.wraps(original)
        def patched(*args: Any, **options: Any) -> Any:
            if (script := adapted_script()) is None:
                return original(*args, **options)
            return replacement(script, original, *args, **options)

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
            raise JobError(
                f"Coterie needs {', '.join(self._missing)}, which {self.name} {version} does not "
                f"have. Install '{self.name}=={major}.{minor}.*'."
            )


def announce_batch_size(me: GroupAgent, framework: str, batch_size: int, accumulate: int) -> None:
    """State the global batch size on the run's screen."""
    parts = f" ({accumulate} accumulated batches of {batch_size:,})" if accumulate > 1 else ""
    me.print(
        f"The script uses {framework}. The agents share its global batch size of "
        f"{batch_size * accumulate:,}{parts}."
    )
