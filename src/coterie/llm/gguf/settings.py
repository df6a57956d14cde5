"""Records which settings and tensors of a file were used, so that none is ignored."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from coterie.llm.gguf.blocks import float_rows
from coterie.llm.gguf.file import GgufFile, StoredTensor, UnsupportedError

# These keys describe a file's origin, and do not affect the model.
DESCRIPTIVE = ("general.", "quantize.", "split.", "training.", "mradermacher.")


class Settings:
    """A file's contents. The keys of the model are given without the architecture's prefix."""

    def __init__(self, file: GgufFile) -> None:
        self.architecture = str(file.metadata.get("general.architecture", ""))
        self.tensors = file.tensors
        prefix = f"{self.architecture}."
        self.values = {key.removeprefix(prefix): each for key, each in file.metadata.items()}
        self._used: set[str] = set()

    def __getitem__(self, key: str) -> Any:
        if key not in self.values:
            raise UnsupportedError(f"no setting {key}")
        return self.get(key)

    def get(self, key: str, default: Any = None) -> Any:
        """Return an optional setting."""
        self._used.add(key)
        return self.values.get(key, default)

    def expect(self, key: str, *allowed: Any) -> None:
        """Accept a setting only with the values that the model implements."""
        if self.get(key, allowed[0]) not in allowed:
            raise self.unsupported(key)

    def skip(self, *names: str) -> None:
        """Accept settings or tensors that do not affect the output."""
        self._used.update(names)

    def has_tensor(self, *endings: str) -> bool:
        """Return whether the name of any tensor has one of these endings."""
        return any(name.endswith(endings) for name in self.tensors)

    def tensor(self, name: str) -> StoredTensor:
        """Return a tensor that the model needs."""
        if name not in self.tensors:
            raise UnsupportedError(f"no tensor {name}")
        self._used.add(name)
        return self.tensors[name]

    def vector(self, name: str) -> Tensor:
        """Return the values of a small tensor that belongs to the configuration."""
        tensor = self.tensor(name)
        return float_rows(tensor.kind, tensor.read()).flatten().double()

    def unsupported(self, key: str) -> UnsupportedError:
        """Return the error for a setting that cannot be applied."""
        return UnsupportedError(f"the setting {key} = {self.values[key]!r:.80}")

    def check_all_used(self) -> None:
        """Raise UnsupportedError if the model would ignore a part of the file."""
        for key in sorted(self.values.keys() - self._used):
            if not key.startswith(DESCRIPTIVE):
                raise self.unsupported(key)
        if unused := self.tensors.keys() - self._used:
            raise UnsupportedError(f"the additional tensor {min(unused)}")
