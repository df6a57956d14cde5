"""Observes DDP wrappers, optimizers and DataLoaders, and tells the rank's strategy about them."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.data import DataLoader

from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.torch_internals import never_compiled, uncompiled
from coterie.scripts.files.file_layer import Calls, Policy, intercept
from coterie.scripts.ranks.restore.capture import digest_of, is_dense
from coterie.scripts.ranks.restore.loops import count_generators
from coterie.scripts.ranks.restore.position import LoaderPass, Position, noting_indices
from coterie.scripts.ranks.strategy.base import RankStrategy
from coterie.scripts.user_loop.state.script_variables import is_own_frame

MAX_LOSSES = 1024  # in one step


class Listener(Protocol):
    """Is told what the script does in its main thread."""

    def on_model(self, wrapper: DistributedDataParallel, is_from_script: bool) -> None: ...

    def before_pass(self, source: LoaderPass, loader: DataLoader[Any]) -> None: ...

    def fetch(self, batches: Batches) -> Any: ...

    def before_step(self, optimizer: Optimizer) -> None: ...

    def after_step(self) -> None: ...


class Batches:
    """Stands in for the iterator of a DataLoader."""

    def __init__(
        self,
        loader: DataLoader[Any],
        iterate: Callable[[DataLoader[Any]], Iterator[Any]],
        source: LoaderPass,
        fetch: Callable[..., Any],
    ) -> None:
        self.source = source
        self.data_loader = loader
        self._iterate = iterate
        self._fetch = fetch
        self.reopen()

    def reopen(self) -> None:
        """Begin the pass, in the order that the loader has now."""
        with noting_indices(self.source, self.data_loader):
            self.inner = self._iterate(self.data_loader)

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Any:
        return self._fetch(self)

    def __len__(self) -> int:
        return len(self.inner)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "inner"), name)

    def __del__(self) -> None:
        self.source.is_closed = True


class Training:
    """What one rank has been seen to do."""

    def __init__(self) -> None:
        self.position = Position()
        self.strategy = RankStrategy()
        self.num_optimizer_calls = 0
        self.source: LoaderPass | None = None  # of the newest step's batches
        self.modules: list[nn.Module] = []  # outlive their wrappers, for the final weights
        self.stepped: list[Optimizer] = []  # in the newest step
        self.has_loaded_weights = self.has_loaded_optimizer = False
        self.num_batches = 0  # of all loaders
        self.has_saved = False  # whether the script has called `torch.save` since the last snapshot
        self._wrappers: list[weakref.ref[nn.Module]] = []
        self._optimizers: list[weakref.ref[Optimizer]] = []
        self._trains_model = weakref.WeakKeyDictionary[Optimizer, bool]()
        self._fetched: dict[LoaderPass, None] = {}  # since the newest step
        self._losses: list[Tensor | None] = []
        self._step_losses: list[Tensor | None] = []
        self._scales_losses = self._is_stepping = False
        self._home = os.getpid(), threading.get_ident()

    @property
    def model(self) -> nn.Module:
        """The wrapped modules as one model."""
        return self.modules[0] if len(self.modules) == 1 else nn.ModuleList(self.modules)

    @property
    def device(self) -> torch.device:
        """The device of the model."""
        return next(self.model.parameters()).device

    @property
    def loss(self) -> float | None:
        """The sum of the values that were backpropagated in the newest step."""
        values = [float(each) for each in self._step_losses if each is not None]
        return sum(values) if values and not self._scales_losses else None

    def weights_digest(self) -> str:
        """Return a digest of the model's parameters."""
        digests = "".join(digest_of(each) for each in self.model.parameters() if is_dense(each))
        return digest_of(torch.tensor([*digests.encode()], device="cpu"))

    def wrappers(self) -> list[nn.Module]:
        """Return the living DDP wrappers."""
        return [wrapper for each in self._wrappers if (wrapper := each()) is not None]

    def optimizers(self) -> list[Optimizer]:
        """Return the newest optimizer of each part of the model."""
        living = [optimizer for each in self._optimizers if (optimizer := each()) is not None]
        self._optimizers = [*map(weakref.ref, living)]
        found = list[Optimizer]()
        seen = set[int]()
        for optimizer in filter(self._is_for_model, reversed(living)):
            if seen.isdisjoint(parameters := _parameter_ids(optimizer)):
                found.insert(0, optimizer)
            seen |= parameters
        return found

    def num_epochs(self, is_pass_over: bool = False) -> float | None:
        """Return the number of passes over the training data, or None if it is not known."""
        if (source := self.source) is None:
            return None
        num = source.num_fetched if is_pass_over else source.num_trained
        return self.position.past_epochs + (num / source.length if source.length else is_pass_over)

    def count_skipped_step(self, optimizer: Optimizer) -> None:
        """Count a step that the other ranks may have taken."""
        self._before_step(optimizer)
        self._after_step(optimizer)

    @contextlib.contextmanager
    def observed(self, listener: Listener) -> Iterator[None]:
        """Observe the script that runs within the block."""
        self._listener = listener
        self._uncompiled_fetch = never_compiled(self._fetch)
        with (
            patched(DistributedDataParallel, "__init__", self._wrap_model),
            patched(Optimizer, "__init__", self._create_optimizer),
            patched(torch.amp.GradScaler, "__init__", self._create_scaler),
            patched(nn.Module, "load_state_dict", self._load_weights),
            patched(Optimizer, "load_state_dict", self._load_optimizer),
            intercept(Policy.OBSERVE, {Calls.TORCH_SAVE: self._save}),
            patched(DataLoader, "__iter__", never_compiled(self._iterate)),
            patched(torch.autograd, "backward", self._backward),
            register_optimizer_step_pre_hook(never_compiled(self._before_step)),
            register_optimizer_step_post_hook(never_compiled(self._after_step)),
        ):
            yield

    @property
    def is_home(self) -> bool:
        """Whether this is the script's main thread, rather than a prefetcher or a loader worker."""
        return self._home == (os.getpid(), threading.get_ident())

    def _wrap_model(self, original: Any, wrapper: Any, /, *args: Any, **options: Any) -> None:
        original(wrapper, *args, **options)
        self._wrappers = [] if self.stepped else [*map(weakref.ref, self.wrappers())]
        self._wrappers.append(weakref.ref(wrapper))
        self.modules = [uncompiled(each.get_submodule("module")) for each in self.wrappers()]
        self.stepped = []
        self._trains_model.clear()
        self._listener.on_model(wrapper, is_own_frame(_caller()))

    def _create_optimizer(self, original: Any, own: Any, /, *args: Any, **options: Any) -> None:
        original(own, *args, **options)
        self._optimizers.append(weakref.ref(own))

    def _create_scaler(self, original: Any, scaler: Any, /, *args: Any, **options: Any) -> None:
        original(scaler, *args, **options)
        self._scales_losses |= scaler.is_enabled()

    def _load_weights(self, original: Any, /, *args: Any, **options: Any) -> Any:
        self.has_loaded_weights = True
        return original(*args, **options)

    def _load_optimizer(self, original: Any, /, *args: Any, **options: Any) -> Any:
        self.has_loaded_optimizer = True
        return original(*args, **options)

    def _save(self, save: Any, file: object) -> Any:
        self.has_saved = True
        return save(file)

    def _backward(self, original: Any, /, *args: Any, **options: Any) -> Any:
        # Reentrant checkpointing calls this function again, with a list.
        is_loss = not torch.compiler.is_compiling() and args and isinstance(args[0], Tensor)
        if is_loss and len(self._losses) < MAX_LOSSES:
            is_plain = is_dense(args[0]) and args[0].numel() == 1 and args[0].is_floating_point()
            self._losses.append(args[0].detach() if is_plain else None)
        self.strategy.before_backward()
        return original(*args, **options)

    def _iterate(self, original: Any, loader: DataLoader[Any]) -> Any:
        source = None
        with contextlib.suppress(Exception):  # A subclass may lack the usual attributes.
            source = self.position.open_pass(loader) if self.is_home else None
        if source is None:
            return original(loader)
        self._listener.before_pass(source, loader)
        return Batches(loader, original, source, self._uncompiled_fetch)

    def _fetch(self, batches: Batches) -> Any:
        if not self.is_home:
            return next(batches.inner)
        source = batches.source
        self.strategy.before_batch(source)
        if not source.num_fetched:
            source.num_generators = count_generators(_caller())
        try:
            batch = self._listener.fetch(batches)
        except StopIteration:
            source.is_closed = True
            raise
        self.position.count_batch(source)
        self.num_batches += 1
        self._fetched[source] = None
        return batch

    def _is_for_model(self, optimizer: Optimizer) -> bool:
        if (known := self._trains_model.get(optimizer)) is None:
            known = not _parameter_ids(optimizer).isdisjoint(map(id, self.model.parameters()))
            self._trains_model[optimizer] = known
        return known

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        self.num_optimizer_calls += 1
        if not self.is_home or (not self._is_for_model(optimizer) and self.optimizers()):
            return  # Only some ranks may have such an optimizer, as for a linear probe.
        # The optimizers that follow each other on one batch, as in a GAN, make one step.
        if self._fetched or not self.stepped or optimizer in self.stepped:
            self._listener.before_step(optimizer)
            self._is_stepping = True
        else:
            self.stepped.append(optimizer)
        self.strategy.before_step(optimizer)

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if not self.is_home:
            return
        if self._is_stepping:
            self._count_step(optimizer)
        self.strategy.after_step()

    def _count_step(self, optimizer: Optimizer) -> None:
        candidates = [*reversed(self._fetched), *filter(None, [self.source])]
        source = min(candidates, key=lambda each: each.is_closed, default=None)
        if source is not self.source and source is not None and not source.num_trained:
            self.position.past_epochs = self.num_epochs(is_pass_over=True) or 0.0
        self.source = source
        self.stepped = [optimizer]
        self._is_stepping = False
        self._step_losses, self._losses = self._losses, []
        self.position.count_step(source, len(self._step_losses))
        self._listener.after_step()
        self._fetched.clear()


def _caller() -> FrameType:
    """Return the innermost frame outside of Coterie and PyTorch."""
    frame = sys._getframe(1)
    while frame.f_back and str(frame.f_globals.get("__name__")).startswith(("coterie.", "torch.")):
        frame = frame.f_back
    return frame


def _parameter_ids(optimizer: Optimizer) -> set[int]:
    return {id(each) for group in optimizer.param_groups for each in group["params"]}
