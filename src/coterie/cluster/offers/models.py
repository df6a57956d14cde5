"""Sends agents the pretrained models that a job names, and no others."""

from __future__ import annotations

import ast
import functools
import os
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from coterie.cluster.transport.fetch import messages
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.files import BlockServer
from coterie.cluster.transport.fetch.messages import (
    ChainPlace,
    Holder,
    ModelListing,
    ModelRequest,
    NeededModels,
)
from coterie.config.job import Job
from coterie.config.user_code import read_sources
from coterie.data.pretrained.model_files import (
    cached_snapshot,
    download_snapshot,
    has_all_weights,
    holds_model,
    model_files,
)
from coterie.data.pretrained.received_models import backup_model, read_origin


@dataclass(frozen=True)
class ModelOffer:
    """The models that agents may request."""

    root: Path = Path()
    needed: Sequence[ModelRequest] = ()  # Agents fetch these while they import torch.
    names: Collection[str] = ()  # Agents fetch these when their code loads them.
    folders: Mapping[str, Path] = field(default_factory=dict)  # for names that are not paths

    @classmethod
    def of(cls, job: Job) -> ModelOffer:
        """Offer the model of a built-in task, and any whose name is in the job or its code."""
        needed = []
        if base := job.base_model:
            # The agent first has to see whether the model really has code of its own.
            is_whole = not base.may_run_code
            needed = [ModelRequest(name=base.name, revision=base.revision, with_weights=is_whole)]
        names = set(_strings(job.model_dump(include={"task", "script"})))
        for text in read_sources(job).values():
            with suppress(SyntaxError, ValueError):
                nodes = ast.walk(ast.parse(text))
                names.update(_strings([n.value for n in nodes if isinstance(n, ast.Constant)]))
        # Every machine has a folder such as ".", so no agent asks for it. In code, it is usually a
        # separator.
        return cls(Path(job.root), needed, {name for name in names if name.strip("./\\~")})

    def includes(self, name: str) -> bool:
        """Return whether a model is offered. timm expands `resnet18` to `timm/resnet18.TAG`."""
        needed = {model.name for model in self.needed}
        short = name.removeprefix("timm/")
        is_timm = name != short and "/" not in short and {short, short.partition(".")[0]} & needed
        return name in needed or name in self.names or bool(is_timm)

    def known_names(self) -> list[str]:
        """Return the needed models, and the names for which this machine has a model by now."""
        present = (n for n in sorted(self.names) if self.folder(n) or cached_snapshot(n, None))
        return list(dict.fromkeys([*(model.name for model in self.needed), *present]))

    def folder(self, name: str) -> Path | None:
        """Return the folder that a name stands for, if it holds a model or a tokenizer."""
        path = self.folders.get(name) or Path(os.path.expanduser(name))
        # A script's paths are relative to the working directory.
        return next(filter(holds_model, (self.root / path, path)), None)


def _strings(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield from filter(None, (value, value.partition("=")[2]))  # as in --model=NAME
    elif isinstance(value, Mapping | list | tuple):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _strings(part)


class ModelProvider:
    """Lists and serves the offered models. It downloads those that this machine lacks."""

    def __init__(self, broker: FetchBroker, offer: ModelOffer) -> None:
        self._offer = offer
        self._blocks = BlockServer()
        self._holders: dict[str, list[Holder]] = {}  # by the digest of each listing that was sent
        self._snapshot = functools.cache(download_snapshot)
        needed = NeededModels(models=list(offer.needed)).encode()
        broker.provide(messages.NEEDED_MODELS, lambda agent, body: needed)
        broker.provide(messages.MODEL_BLOCKS, self._blocks.respond)
        broker.provide(messages.MODEL_HOLDERS, self._add_holder)
        broker.provide(
            messages.MODEL_LISTING,
            lambda agent, body: self._list(ModelRequest.decode(body)).encode(),
        )

    def prepare(self) -> None:
        """Hash the needed models in the background, so that the first agent need not wait."""
        threading.Thread(target=self._list_needed, daemon=True).start()

    def _list_needed(self) -> None:
        for model in self._offer.needed:
            self._list(model.model_copy(update={"with_weights": False}))
            self._list(model)

    def _list(self, request: ModelRequest) -> ModelListing:
        if not self._offer.includes(request.name):
            return ModelListing(reason="neither the job nor its code contains this name")
        try:
            return self._list_files(request)
        except OSError as error:
            return ModelListing(reason=f"its files cannot be read ({error.strerror})")

    def _list_files(self, request: ModelRequest) -> ModelListing:
        folder = self._own_folder(request)
        commit = None
        if folder is None:
            if request.only_folders:
                return ModelListing()
            folder = self._snapshot(request.name, request.revision, request.with_weights)
            if folder is None:
                self._snapshot.cache_clear()
                return ModelListing(reason="its machine neither has it nor can download it")
            commit = folder.name
        origin, revision = read_origin(folder)
        is_from_hub = bool(commit or (origin and ":" not in (revision or "")))
        files = model_files(folder, request.with_weights, is_from_hub)
        if request.with_weights and not has_all_weights(folder, files):
            self._snapshot.cache_clear()
            return ModelListing(reason="it lacks the weights in safetensors format")
        listing = ModelListing(files=self._blocks.add(files), commit=commit)
        self._holders.setdefault(listing.digest, [])
        return listing

    def _add_holder(self, agent: str, body: bytes) -> bytes:
        """Append a machine to the chain that passes on a model, and return its place."""
        holder = Holder.decode(body)
        holders = self._holders.get(holder.model, [])
        if holder not in holders:  # A request may arrive twice.
            holders.append(holder)
        earlier = [h for h in holders[: holders.index(holder)] if h.only_for == holder.only_for]
        return ChainPlace(previous=earlier[-1] if earlier else None, position=len(earlier)).encode()

    def _own_folder(self, request: ModelRequest) -> Path | None:
        found = self._offer.folder(request.name)
        return found or backup_model(request.name, request.revision, request.with_weights)
