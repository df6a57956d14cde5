"""Patches `transformers.Trainer`, and with it the trainers that derive from it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

from coterie.errors import JobError
from coterie.scripts.adapters.accelerate_training import AcceleratorUse
from coterie.scripts.adapters.patching import AdaptedScript, Library
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.adapters.trainer_loop import REPLACED, TrainerLoop

Original = Callable[..., Any]
TRANSFORMERS = Library("transformers", (5, 0))
UNSUPPORTED_ARGUMENTS = {
    **dict.fromkeys(("fsdp", "deepspeed", "parallelism_config"), "shared/sharding"),
    **dict.fromkeys(("auto_find_batch_size", "enable_jit_checkpoint"), "shared/argument"),
}
# Their losses compare the samples of a batch, or they generate samples for several steps at once.
WHOLE_BATCH_TRL_TRAINERS = {
    *("GRPOTrainer", "AsyncGRPOTrainer", "RLOOTrainer", "PPOTrainer", "OnlineDPOTrainer"),
    *("KTOTrainer", "BCOTrainer", "DistillationTrainer", "AsyncDistillationTrainer"),
    *("GKDTrainer", "GOLDTrainer", "SDFTTrainer", "SDPOTrainer"),
}
# A trainer of TRL overrides these methods only to generate or to regroup its samples.
TRL_SAMPLING_METHODS = {"_prepare_inputs", "get_batch_samples", "get_train_dataloader"}
_plain_methods: set[object] = set()  # as they were before a script could replace them


def patch_arguments(module: ModuleType) -> None:
    """Patch `transformers.training_args`."""
    TRANSFORMERS.patch(module.TrainingArguments, "__post_init__", _check_arguments)
    TRANSFORMERS.patch(module.TrainingArguments, "should_save", _is_main)


def patch(module: ModuleType) -> None:
    """Patch `transformers.trainer`."""
    TRANSFORMERS.patch(module.Trainer, "__init__", _init)
    TRANSFORMERS.patch(module.Trainer, "train", _train)
    TRANSFORMERS.patch(module.Trainer, "save_model", _save_model)
    TRANSFORMERS.patch(module.Trainer, "is_world_process_zero", _is_main)
    TRANSFORMERS.patch(module.Trainer, "is_local_process_zero", _is_main)
    TRANSFORMERS.patch(module, "CallbackHandler.call_event", _call_event)
    TRANSFORMERS.expect(module.Trainer, *REPLACED, "set_initial_training_values", "_prepare_inputs")
    _plain_methods.update(filter(callable, vars(module.Trainer).values()))


def _is_main(script: AdaptedScript, *_: object) -> bool:
    return script.state(AcceleratorUse).is_main


def _check_arguments(script: AdaptedScript, post_init: Original, self: Any) -> None:
    for name, row in UNSUPPORTED_ARGUMENTS.items():
        if getattr(self, name, None):
            raise real_ranks_needed(row, f"`{name}`")
    # These trainers' arguments already check their batch size against the world size.
    if any(map(_needs_own_batches, type(self).__mro__)):
        raise real_ranks_needed("shared/trainer", type(self).__name__)
    post_init(self)


def _init(script: AdaptedScript, init: Original, self: Any, *args: Any, **options: Any) -> None:
    TRANSFORMERS.require_supported()
    if any(map(_needs_own_batches, type(self).__mro__)):
        raise real_ranks_needed("shared/trainer", type(self).__name__)
    init(self, *args, **options)
    if self.model_init is None:  # Otherwise `train` builds another model.
        script.me.first_weights.offer(self.model, "Trainer(...)")


def _needs_own_batches(kind: type) -> bool:
    package = kind.__module__.partition(".")[0]
    if package == "trl":
        trainer = kind.__name__.replace("Config", "Trainer")
        return trainer in WHOLE_BATCH_TRL_TRAINERS or bool(TRL_SAMPLING_METHODS & vars(kind).keys())
    return package == "sentence_transformers"


def _train(script: AdaptedScript, train: Original, self: Any, *args: Any, **options: Any) -> Any:
    _check_trainer(self)
    has_plain_samples = getattr(self.get_batch_samples, "__func__", None) in _plain_methods
    script.state(AcceleratorUse).training = loop = TrainerLoop(script.me, self, has_plain_samples)
    with loop.attached():
        output = train(self, *args, **options)
    if hasattr(output, "_replace") and "train_loss" in getattr(output, "metrics", ()):
        return output._replace(training_loss=output.metrics["train_loss"])  # of all agents
    return output


def _check_trainer(trainer: Any) -> None:
    optimizer = str(getattr(trainer.args.optim, "value", trainer.args.optim))
    if optimizer.endswith(("lomo", "layerwise")):
        raise real_ranks_needed("shared/optimizer", optimizer)
    if trainer.hp_search_backend is not None:
        raise real_ranks_needed("shared/second-training", "`hyperparameter_search`")
    if trainer.args.n_gpu > 1:
        raise JobError(
            "This agent sees several GPUs, for which Trainer would multiply the batch size. Start "
            "one agent for each GPU, or set CUDA_VISIBLE_DEVICES."
        )


def _save_model(script: AdaptedScript, save: Original, *args: Any, **options: Any) -> None:
    use = script.state(AcceleratorUse)

    def write() -> None:
        if isinstance(use.training, TrainerLoop):
            use.training.require_best_weights()
        save(*args, **options)

    if use.steps is not None:
        use.steps.write_once("model", write)
    else:
        write()


def _call_event(
    script: AdaptedScript, call: Original, self: Any, event: str, *args: Any, **options: Any
) -> Any:
    loop = script.state(AcceleratorUse).training
    deliver = partial(call, self, event, *args, **options)
    if isinstance(loop, TrainerLoop) and self is loop.trainer.callback_handler:
        return loop.send_event(event, deliver, options.get("metrics"))
    return deliver()
