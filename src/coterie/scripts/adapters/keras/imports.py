"""Gives a Keras script the torch backend, even if it imports Keras from `tensorflow`.

Only the script's own modules receive a stand-in for TensorFlow. Libraries, including Keras, find
the real one or none. If TensorFlow is installed, the script may use it to prepare its data.
"""

from __future__ import annotations

import builtins
import functools
import importlib
import importlib.util
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any, NoReturn

from torch import Tensor

from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.machine.dependencies.private_names import resolve
from coterie.scripts.adapters.keras.failures import offer_plain_run
from coterie.scripts.adapters.script_sources import imported_packages, read_modules
from coterie.scripts.adapters.unsupported import script_place
from coterie.scripts.user_loop.group_agent import GroupAgent

BACKEND = "KERAS_BACKEND"
BACKEND_WARNING = "Keras runs on the torch backend, although KERAS_BACKEND names TensorFlow."
PACKAGES = {"keras", "tensorflow"}
# A script with one of these may train a PyTorch model, and use the real TensorFlow beside it.
TORCH_PACKAGES = {"torch", "accelerate", "transformers", "trl", "lightning", "pytorch_lightning"}


def _refuse(row: str, name: str) -> NoReturn:
    raise JobError(unsupported(f"keras/{row}", f"`{name}` at {script_place()}"))


class _Strategy:
    """A distribution strategy with one replica, because the agents divide the batches."""

    num_replicas_in_sync = 1
    scope = nullcontext

    def __init__(self, *_: object, **__: object) -> None: ...

    def __getattr__(self, name: str) -> NoReturn:
        _refuse("tensorflow", f"strategy.{name}")


_STRATEGIES = ("MirroredStrategy", "MultiWorkerMirroredStrategy", "OneDeviceStrategy")
REPLACED = {f"tensorflow.distribute.{name}": _Strategy for name in (*_STRATEGIES, "get_strategy")}
WITHOUT_TENSORFLOW: dict[str, Any] = REPLACED | {
    "tensorflow.__version__": "(not installed)",
    "tensorflow.random.set_seed": lambda seed: None,
    "tensorflow.config.list_physical_devices": lambda *_, **__: [],
    **{f"tensorflow.{name}": name for name in ("float16", "float32", "int32", "int64", "bool")},
}


class TensorFlow:
    """Stands for a module of TensorFlow, which is None if TensorFlow is not installed."""

    def __init__(self, name: str, module: Any) -> None:
        self.__name__ = name
        self._module = module

    def __getattr__(self, attribute: str) -> Any:
        name = f"{self.__name__}.{attribute}"
        known = REPLACED if self._module else WITHOUT_TENSORFLOW
        if name == "tensorflow.keras":
            importlib.import_module("keras")
            return resolve("keras._tf_keras:keras")
        if name in known:
            return known[name]
        if attribute == "GradientTape":
            _refuse("tensorflow", name)
        if self._module or attribute.startswith("__"):
            return _guard(name, getattr(self._module, attribute))
        if any(each.startswith(f"{name}.") for each in known):
            return TensorFlow(name, None)
        _refuse("tensorflow", name)


def _guard(name: str, found: Any) -> Any:
    """Keep a model's values away from TensorFlow's functions, which would drop their gradients."""
    if not inspect.isfunction(found):
        return TensorFlow(name, found) if inspect.ismodule(found) else found

    @functools.wraps(found)
    def checked(*args: Any, **options: Any) -> Any:
        keras = importlib.import_module("keras")
        kinds = Tensor, keras.KerasTensor, keras.Variable
        groups = (v if isinstance(v, list | tuple) else [v] for v in (*args, *options.values()))
        if any(isinstance(each, kinds) for group in groups for each in group):
            _refuse("tensorflow", name)
        return found(*args, **options)

    return checked


@contextmanager
def on_torch_backend(script: Path, seed: int, me: GroupAgent) -> Iterator[None]:
    """Redirect the imports of a script that uses Keras or TensorFlow, but not PyTorch."""
    modules = read_modules(script)
    packages = imported_packages(modules)
    original: Callable[..., Any] = builtins.__import__

    def redirect(
        name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> Any:
        package, *parts = name.split(".")
        file = (globals or {}).get("__file__") if package in PACKAGES and not level else None
        if not file or Path(file).resolve() not in modules:
            return original(name, globals, locals, fromlist, level)
        offer_plain_run(me)
        if (backend := os.environ.get(BACKEND)) == "tensorflow":
            me.warn(BACKEND_WARNING)
            os.environ[BACKEND] = "torch"
        elif backend != "torch":
            raise JobError(unsupported("keras/backend", f"found {backend}"))
        if package == "keras":
            return original(name, globals, locals, fromlist, level)
        root = _load_tensorflow(seed)
        if "tensorflow" in sys.modules and parts[:1] not in ([], ["keras"]):
            found = original(name, globals, locals, fromlist, level)
            return TensorFlow(name, found) if fromlist else root
        return functools.reduce(getattr, parts if fromlist else (), root)

    with ExitStack() as stack:
        if packages & PACKAGES and not packages & TORCH_PACKAGES:
            if BACKEND not in os.environ:
                os.environ[BACKEND] = "torch"
                stack.callback(os.environ.pop, BACKEND, None)
            builtins.__import__ = redirect
            stack.callback(setattr, builtins, "__import__", original)
        yield


@functools.cache
def _load_tensorflow(seed: int) -> TensorFlow:
    module = importlib.util.find_spec("tensorflow") and importlib.import_module("tensorflow")
    if module:
        module.random.set_seed(seed)  # All agents must shuffle a `tf.data.Dataset` alike.
    return TensorFlow("tensorflow", module)
