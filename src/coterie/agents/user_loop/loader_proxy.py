"""A base class for the objects that a script holds in place of its DataLoader."""

from __future__ import annotations

from typing import Any, ClassVar


class LoaderProxy:
    """Reads and sets public attributes, such as `collate_fn`, on the wrapped DataLoader."""

    _loader: Any
    _own_attributes: ClassVar[tuple[str, ...]] = ()  # public, but stored on the wrapper

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_") or name in self._own_attributes:
            super().__setattr__(name, value)
        else:
            setattr(self._loader, name, value)
