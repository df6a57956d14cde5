"""Fetches pretrained models from the run into this machine's cache."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

from coterie.cluster.transport.fetch import messages
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.download import Download
from coterie.cluster.transport.fetch.endpoint import FetchError, ProviderUnavailable
from coterie.cluster.transport.fetch.files import FileInfo, describe
from coterie.cluster.transport.fetch.messages import ModelListing, ModelRequest, NeededModels
from coterie.cluster.transport.fetch.peers import ModelChain
from coterie.data.pretrained import model_cache
from coterie.data.pretrained.download_lock import download_lock
from coterie.data.pretrained.model_files import SENDABLE_FILES, cached_snapshot, has_all_weights
from coterie.data.pretrained.private_models import SOURCE_VARIABLE
from coterie.errors import CoterieError, JobError
from coterie.runs.log.event_text import printable

MIN_PASSED_ON_BYTES = 8 << 20  # A smaller model is not worth a port and a connection.
SWITCH_INTERVAL_S = 0.0002
SLOW_IMPORTS = ("transformers.modeling_layers", "transformers.modeling_utils", "peft")


class ModelReceiver:
    """Gets each model once, for all threads of an agent, and passes it on until it is closed."""

    def __init__(self, client: FetchClient) -> None:
        self._client = client
        self._pid = os.getpid()
        self._models: dict[ModelRequest, Future[Path | None]] = {}
        self._chains: list[ModelChain] = []
        self._is_closed = False
        source = os.environ.get(SOURCE_VARIABLE) or "run"
        if source not in ("run", "hub"):
            raise JobError(f"{SOURCE_VARIABLE} is {source!r}. Set it to `run` or `hub`.")
        self._only_folders = source == "hub"

    def close(self) -> None:
        """Stop passing on models."""
        self._is_closed = True
        if os.getpid() == self._pid:
            for chain in self._chains:
                chain.close()

    def prefetch(self, root: Path) -> None:
        """Start fetching the models that the job needs, unless they are folders below `root`."""
        if importlib.util.find_spec("transformers"):
            threading.Thread(target=self._prefetch, args=(root,), daemon=True).start()

    def _prefetch(self, root: Path) -> None:
        interval_s = sys.getswitchinterval()
        with suppress(CoterieError):  # The error recurs when the model is loaded.
            response = self._client.request(messages.NEEDED_MODELS, b"").result()
            # Imports hold the GIL, for which each frame would otherwise wait 5 ms.
            sys.setswitchinterval(SWITCH_INTERVAL_S)
            for model in NeededModels.decode(response).models:
                is_own = os.path.isdir(root / os.path.expanduser(model.name))
                # The data can be tokenized while the weights arrive.
                if not is_own and self.find(model.name, model.revision, with_weights=False):
                    self.find(model.name, model.revision, model.with_weights)
        sys.setswitchinterval(interval_s)

    def find(self, name: str, revision: str | None, with_weights: bool) -> Path | None:
        """Return the folder of a model, or None if the run does not send it."""
        request = ModelRequest(
            name=name, revision=revision, with_weights=with_weights, only_folders=self._only_folders
        )
        if os.getpid() != self._pid:  # A forked worker of a data loader has no connection.
            return self.received().get(request)
        own = Future[Path | None]()
        if (model := self._models.setdefault(request, own)) is own:
            try:
                own.set_result(self._receive_with_retry(request))
            except Exception as error:
                del self._models[request]
                own.set_exception(error)
        elif threading.current_thread() is threading.main_thread():
            _import_until(model.done)
        return model.result()

    def received(self) -> dict[ModelRequest, Path]:
        """Return the folders of the models that have arrived."""
        models = self._models.copy().items()
        done = {key: each.result() for key, each in models if each.done() and not each.exception()}
        return {request: folder for request, folder in done.items() if folder}

    def _receive_with_retry(self, request: ModelRequest) -> Path | None:
        try:
            return self._receive(request)
        except ProviderUnavailable:
            raise
        except FetchError:  # A restarted coordinator has to list the files again.
            return self._receive(request)

    def _receive(self, request: ModelRequest) -> Path | None:
        response = self._client.request(messages.MODEL_LISTING, request.encode())
        listing = ModelListing.decode(response.result())
        name = request.name
        if listing.reason:
            text = f"The run does not send the model {name}, because {listing.reason}."
            print(printable(f"{text} This machine has to load it itself."), flush=True)
        if not listing.files:
            return None
        if refused := [file for file in listing.files if not SENDABLE_FILES.fullmatch(file)]:
            raise JobError(
                f"The run sent {refused[0]!r:.80} with the model {name}, but only safetensors, "
                "configuration and tokenizer files are accepted. Do not join this run."
            )
        own = cached_snapshot(name, listing.commit) if listing.commit else None
        # Only a run that has the same files may use this machine's copy, which may be private.
        if own and all(_has_content(own / file, info) for file, info in listing.files.items()):
            folder = own
        else:
            folder = self._download(request, listing, own)
        if request.with_weights and not has_all_weights(folder, listing.files):
            raise JobError(f"The run sent only a part of {name}. Check the model on its machine.")
        return folder

    def _download(self, request: ModelRequest, listing: ModelListing, own: Path | None) -> Path:
        models = model_cache.writable_models_folder()
        files = listing.files
        folder = models / listing.digest

        def similar_files(file: str) -> list[Path]:
            others = (other for other in (own, *models.iterdir()) if other)
            return [other / file for other in others if _has_size(other / file, files[file])]

        part = "weights" if request.with_weights else "configuration and tokenizer"
        what = f"the {part} of {request.name}"
        request_block = functools.partial(self._client.request, messages.MODEL_BLOCKS)
        chain = None
        num_bytes = sum(info.num_bytes for info in files.values())
        if request.with_weights and num_bytes >= MIN_PASSED_ON_BYTES and not self._is_closed:
            chain = ModelChain(self._client, folder, files)
            self._chains.append(chain)
        remedy = model_cache.DISK_REMEDY
        with download_lock(folder):
            with suppress(OSError):  # The download explains what is wrong with the disk.
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)  # It may be private.
                model_cache.mark_used(folder, request.name)
            try:
                Download(request_block, folder, what, remedy, similar_files, peers=chain).run(files)
            except BaseException:
                if chain is not None:  # The next machine would wait for the missing blocks.
                    chain.close()
                raise
        return folder


def _has_size(path: Path, info: FileInfo) -> bool:
    return path.is_file() and path.stat().st_size == info.num_bytes


def _has_content(path: Path, info: FileInfo) -> bool:
    return _has_size(path, info) and describe(path) == info


def _import_until(is_done: Callable[[], bool]) -> None:
    """Use the time of a transfer for the imports that loading the model needs."""
    for module in SLOW_IMPORTS:
        if not is_done():
            with suppress(ImportError):
                importlib.import_module(module)
