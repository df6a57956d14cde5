"""Patches the functions with which a Keras script trains and saves its model."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.files.atomic_file import replace_file
from coterie.scripts.adapters.keras.failures import offer_plain_run
from coterie.scripts.adapters.keras.fit import KerasFit, offer_first_weights
from coterie.scripts.adapters.keras.loading import is_tf_data, loading_repeatably
from coterie.scripts.adapters.keras.steps import overrides
from coterie.scripts.adapters.launcher import has_imported_framework
from coterie.scripts.adapters.patching import AdaptedScript, Library
from coterie.scripts.adapters.unsupported import script_place
from coterie.scripts.files.write_watcher import writing

Original = Callable[..., Any]
LIBRARY = Library("keras", (3, 14))
ALONE_LINE = (
    "From {place} on, each agent trains alone as under plain Python, because agents share only the "
    "calls of `fit` for one model with the same layers. The run's checkpoints hold only the first "
    "model. To share this training too, give it a run of its own."
)


def patch(keras: ModuleType) -> None:
    """Patch Keras. An unsupported version is reported only if the script trains with it."""
    LIBRARY.patch(keras, "Model.fit", _fit)
    for path in ("Model.evaluate", "Model.predict"):
        LIBRARY.patch(keras, path, _evaluate)
    LIBRARY.patch(keras, "optimizers.Optimizer.apply", _apply)
    for path in ("Model.save", "Model.save_weights", "saving.save_model", "models.save_model"):
        LIBRARY.patch(keras, path, _save)


def _trains_otherwise(script: AdaptedScript) -> bool:
    """Return whether the agents share the training of another framework, or none at all."""
    fit = script.state(KerasFit)
    has_other = script.has_framework or has_imported_framework()
    return fit.is_alone or (has_other and fit.steps is None)


def _continue_alone(script: AdaptedScript, row: str, detail: str) -> None:
    """Refuse a training that cannot be shared, unless a pool runs it or work would be lost."""
    fit = script.state(KerasFit)
    if fit.steps is None and not script.context.job.agents.in_pool:
        offer_plain_run(script.me)
        raise JobError(unsupported(f"keras/{row}", detail))
    if fit.steps is not None:
        fit.share_final_weights()  # This training may change the layers of the first model.
        script.me.print(ALONE_LINE.format(place=script_place()))
    fit.is_alone = True
    script.continue_alone()


def _fit(script: AdaptedScript, run: Original, model: Any, /, *args: Any, **options: Any) -> Any:
    keras = sys.modules["keras"]
    fit = script.state(KerasFit)
    if not _trains_otherwise(script):
        backend = keras.backend.backend()
        is_other = fit.steps is not None and not fit.steps.can_share(model)
        # A pool runs any script, and a custom step may yet turn out to use several optimizers.
        is_risky = script.context.job.agents.in_pool and overrides(model, "train_step")
        if backend != "torch" or is_other or is_risky:
            _continue_alone(script, "backend", f"found {backend}")
    call = signature_of(run).bind(model, *args, **options)
    given = call.arguments.get("callbacks") or []
    callbacks = keras.tree.flatten(getattr(given, "callbacks", given))
    if not _trains_otherwise(script):
        LIBRARY.require_supported()
        offer_plain_run(script.me)
        if fit.steps is None:
            script.me.framework_data = {
                n: call.arguments.get(n) for n in ("x", "y", "sample_weight")
            }
        fit.has_tf_data = is_tf_data(call.arguments.get("x"))
        with (
            loading_repeatably(script.me, *map(call.arguments.get, ("x", "validation_data"))),
            fit.sharing(script.me, model, callbacks) as callbacks,
        ):
            call.arguments["callbacks"] = callbacks
            return run(*call.args, **call.kwargs)
    if fit.steps is not None:
        offer_plain_run(script.me, unshared_model=model)
    if fit.steps is not None and script.me.has_run_ended:
        stop = keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs: setattr(model, "stop_training", True)
        )
        call.arguments["callbacks"] = [*callbacks, stop]
    return run(*call.args, **call.kwargs)


def _evaluate(
    script: AdaptedScript, run: Original, model: Any, /, *args: Any, **options: Any
) -> Any:
    if not _trains_otherwise(script) and sys.modules["keras"].backend.backend() == "torch":
        offer_first_weights(script.me, model, f"model.{run.__name__}")
    return run(model, *args, **options)


def _apply(script: AdaptedScript, run: Original, optimizer: Any, *args: Any, **options: Any) -> Any:
    steps = script.state(KerasFit).steps
    if steps is not None and steps.shared.is_open and not steps.shared.loop.is_over:
        own = steps.model.optimizer
        if optimizer not in (own, getattr(own, "inner_optimizer", None)):
            raise JobError(unsupported("keras/optimizers", f"at {script_place()}"))
    elif not _trains_otherwise(script):
        _continue_alone(script, "loop", f"an optimizer step at {script_place()}")
    return run(optimizer, *args, **options)


def _save(script: AdaptedScript, run: Original, *args: Any, **options: Any) -> Any:
    """Write a model in a hidden folder first, since several agents may write the same file."""
    fit = script.state(KerasFit)
    call = signature_of(run).bind(*args, **options)
    target = str(call.arguments["filepath"])
    is_file = target.endswith((".keras", ".h5", ".hdf5", ".json")) and "://" not in target
    if not is_file or not call.arguments.get("overwrite", True):
        return run(*args, **options)
    path = Path(target).resolve()  # A link stays one.
    if not fit.may_write(path):
        return None
    path.parent.mkdir(parents=True, exist_ok=True)  # Keras does so for `.h5` files.
    # Another agent may list the file's folder meanwhile, to find the newest checkpoint.
    project = Path.cwd()
    is_near = path.is_relative_to(project) and path.parent.stat().st_dev == project.stat().st_dev
    with tempfile.TemporaryDirectory(prefix=".", dir=project if is_near else path.parent) as folder:
        call.arguments["filepath"] = str(partial := Path(folder, Path(target).name))
        with writing(partial):
            run(*call.args, **call.kwargs)
        for file in [*Path(folder).iterdir()]:  # Large weights may have several shards.
            replace_file(file, path if file == partial else path.with_name(file.name))
    return None
