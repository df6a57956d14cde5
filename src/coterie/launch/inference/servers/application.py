"""Opens the application that holds a whole model, in a server's own process or in a replica."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from coterie.launch.inference.serve_settings import ReplicaSettings
from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp
from coterie.serving.loading.open import newest_version
from coterie.serving.models.model import ServedModel, joined, served_models
from coterie.serving.replacing import NewerModels


@contextmanager
def open_application(
    sources: Sequence[str], settings: ReplicaSettings, access: Access
) -> Iterator[ServingApp]:
    """Yield the serving application, which loads newer weights as soon as they appear."""

    def version_on_disk() -> str:
        versions = [newest_version(each, settings.step, runs=settings.runs) for each in sources]
        return joined(versions) if all(versions) else ""

    def version_of(model: ServedModel) -> str:
        return joined(each.version for each in served_models(model))

    open_models = partial(settings.open_models, sources)
    app = ServingApp(open_models(), settings.limits, access)
    newer: NewerModels[ServedModel] = NewerModels(version_on_disk, open_models, version_of)
    with newer.replacing(app.model, app.replace_model):
        yield app
