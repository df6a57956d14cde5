"""Runs the application of `coterie serve` in a Ray Serve replica, without importing Ray."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel, ConfigDict, NonNegativeFloat, PositiveInt

from coterie.config.user_code import check_shippable, read_sources, write_sources
from coterie.errors import JobError
from coterie.serving.http.access import Access
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.http.descriptions import context_of
from coterie.serving.loading.source import Source
from coterie.serving.models.model import Context, batching_of
from coterie.serving.replacing import NewerModels
from coterie.serving.replicas.model_files import ModelFiles
from coterie.serving.serving_log import reporting

if TYPE_CHECKING:
    from coterie.serving.models.model import ServedModel

AskHost = Callable[..., Any]  # calls a method of a `RunHost` by name


class ServeArguments(BaseModel):
    """The `args` of an application in a Ray Serve file: options of `coterie serve`."""

    model_config = ConfigDict(extra="forbid", frozen=True, coerce_numbers_to_str=True)

    source: str  # a path on the nodes
    token_file: str = ""
    allow_origin: list[str] | None = None
    name: str = ""
    step: str = "best"
    model: str = ""
    device: str = ""
    use: dict[str, Any] = {}
    max_batch: PositiveInt = Limits.max_batch
    max_body_mb: PositiveInt = Limits.max_body_bytes >> 20
    max_wait_s: NonNegativeFloat = Limits.max_wait_s
    speculation: bool = True
    context: PositiveInt | None = None

    def access(self) -> Access:
        """Read the clients' token. The file must exist, or each node would create its own."""
        if not Path(self.token_file).is_file():
            raise JobError(
                f"The token file {self.token_file!r} is missing on this node. Put a file with the "
                "clients' token on every node, and name it as `token_file` in args."
            )
        return Access.choose("", Path(self.token_file), self.allow_origin or ())


@dataclass
class RunHost:
    """An actor on the command's node that sends the run to replicas and collects their reports."""

    source: Source
    step: str
    ships_code: bool
    _reports: dict[str, list[dict[str, Any]]] = field(default_factory=dict)
    _obstacle: str = ""
    _context: Context | None = None

    def describe(self) -> tuple[dict[str, Any], dict[str, str]] | None:
        """Return the job and its shipped code, or None if nodes open the source themselves."""
        if (job := self.source.job) is None:
            return None
        code = check_shippable(read_sources(job)) if self.ships_code else {}
        return job.model_dump(by_alias=True, mode="json"), code

    def newest_version(self) -> str:
        """Return the version that `files` would return, without reading the weights."""
        return self.source.newest_version(self.step)

    def files(self) -> ModelFiles:
        """Return the current weights."""
        found = ModelFiles.read(self.source, self.step)
        return replace(found, files={name: bytes(each) for name, each in found.files.items()})

    def report(self, replica: str, fields: dict[str, Any]) -> None:
        """Store a replica's report."""
        self._reports.setdefault(replica, []).append(fields)

    def report_obstacle(self, obstacle: str) -> None:
        """Store the reason why a replica cannot batch requests."""
        self._obstacle = obstacle

    def obstacle(self) -> str:
        """Return why replicas cannot batch requests, since users do not see their logs."""
        return self._obstacle

    def report_context(self, context: Context) -> None:
        """Store the context of a language model's replica if it is the shortest."""
        self._context = min(context, self._context or context)

    def context(self) -> Context | None:
        """Return the shortest context among the replicas."""
        return self._context

    def take_reports(self) -> dict[str, list[dict[str, Any]]]:
        """Return each replica's reports since the last call."""
        taken, self._reports = self._reports, {}
        return taken


@contextmanager
def open_replica(
    arguments: ServeArguments, access: Access, ask_host: AskHost | None = None, name: str = ""
) -> Iterator[ServingApp]:
    """Open a replica's application, which loads newer weights as soon as they appear."""
    limits = Limits(
        arguments.max_batch,
        arguments.max_wait_s,
        arguments.max_body_mb << 20,
        speculates=arguments.speculation,
        context_tokens=arguments.context,
    )
    with ExitStack() as stack:
        newer = _models(arguments, ask_host, stack)
        app = ServingApp(newer.open_newest(), limits, access)
        stack.enter_context(newer.replacing(app.model, app.replace_model))
        if ask_host is not None:
            ask_host("report_obstacle", batching_of(app.model).obstacle)
            if context := context_of(app.model):
                ask_host("report_context", context)
            stack.enter_context(reporting(partial(ask_host, "report", name), app.figures))
        yield app


def _models(
    arguments: ServeArguments, ask_host: AskHost | None, stack: ExitStack
) -> NewerModels[ServedModel]:
    from coterie.serving.loading.open import newest_version, open_model  # only replicas load torch
    from coterie.serving.replicas.model_files import open_sent

    options: dict[str, Any] = {
        key: getattr(arguments, key) or None for key in ("model", "device", "use")
    }
    if ask_host is not None and (described := ask_host("describe")):
        job, code = described
        if code:
            job["root"] = stack.enter_context(tempfile.TemporaryDirectory(prefix="coterie-"))
            write_sources(code, Path(job["root"]))
        return NewerModels(
            partial(ask_host, "newest_version"),
            lambda: open_sent(job, arguments.name, ask_host("files"), **options),
        )

    def open_newest() -> ServedModel:
        opened = open_model(arguments.source, arguments.step, **options)
        return replace(opened, name=arguments.name or opened.name)

    return NewerModels(partial(newest_version, arguments.source, arguments.step), open_newest)
