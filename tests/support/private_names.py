"""The private names of other libraries that each module uses, and a way to hide one.

`tests/architecture/test_private_names.py` compares these tables with the source. The tests named
`test_hidden_names.py` hide each name in turn. They expect the right result for a name in
`fallbacks`, and an error that names the library for a name in `errors`.
"""

import functools
import importlib.util
import re
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from coterie.errors import JobError


class Uses(NamedTuple):
    module: str
    library: str
    check: str  # the function that exercises the names, given the module
    fallbacks: str = ""
    errors: str = ""


TORCH = functools.partial(Uses, "machine.dependencies.torch_internals", "torch")
CORE = [
    TORCH("batch_norm", "_BatchNorm"),
    TORCH("foreach", "_foreach_add_ _foreach_copy_ _foreach_lerp_ _foreach_mul_ _foreach_norm"),
    TORCH("trees", errors="_pytree"),
    TORCH("scaler", errors="_step_supports_amp_scaling"),
    TORCH("compiled_module", "_orig_mod"),
    TORCH("views", errors="_base _version"),
    TORCH("record_hooks", "_backward_hooks _post_accumulate_grad_hooks"),
    TORCH("forward_hooks", "_forward_hooks _forward_pre_hooks"),
    TORCH("module_hooks", errors="_backward_pre_hooks"),
    TORCH("module_hooks", errors="_global_forward_pre_hooks _global_forward_hooks"),
    TORCH("module_hooks", errors="_global_backward_pre_hooks _global_backward_hooks"),
    TORCH("script_hooks", errors="_backward_hooks _post_accumulate_grad_hooks"),
    TORCH("autograd_nodes", "_raw_saved_", errors="_saved_ _input_metadata _C _functions"),
    TORCH("fake_tensors", errors="_subclasses FakeTensorMode FakeCopyMode _tools MemTracker"),
    TORCH("optimizers", "_compile _use_grad"),
    TORCH("float16", "_op"),
    TORCH("int4", errors="_convert_weight_to_int4pack _weight_int4pack_mm"),
    TORCH("rendezvous", errors="_rendezvous_handlers _new_process_group_helper _get_default_store"),
    TORCH("gloo", errors="_Options _devices _timeout _world"),
    TORCH("backend", errors="_world pg_map pg_backend_config _register_backend"),
    TORCH("join", errors="_join_config"),
    TORCH("compiler", "_C _FrameExecStrategy _FrameAction set_code_exec_strategy _disable_dynamo"),
    TORCH("compiler_of_another_release", "_dynamo _torchdynamo_disable _torchdynamo_disable_msg"),
    Uses("llm.quantization.frozen", "torch", "frozen", "_has_compatible_shallow_copy_type"),
    Uses("tasks.building.allowed_calls", "torch", "allowed_calls", "_C"),
    Uses("training.model_digest", "transformers", "digest", "_original_object_hash"),
    Uses("machine.processes.child_process", "python", "interpreter", "_base_executable"),
    Uses("machine.processes.start_method", "python", "start_method", "_default_context"),
    Uses("machine.processes.process_exit", "python", "process_exit", "_shutdown _run_exitfuncs"),
    Uses("deploy.check.schemas", "kubernetes_validate", "schemas", errors="_definitions"),
    Uses("engines.ray.__main__", "ray", "ray_access", errors="_raylet internal_kv_get"),
    Uses("engines.ray.__main__", "ray", "ray_start", errors="_private start_api_server"),
]
# If torch calls one of these under a new name, its own base class raises an error.
GROUP_METHODS = "_allgather_base _reduce_scatter_base _start_coalescing _end_coalescing"
OVERRIDES = TORCH("", errors=f"{GROUP_METHODS} _get_backend _source_rank")

INTERNALS = functools.partial(Uses, "scripts.adapters.lightning_internals")
KERAS = functools.partial(Uses, "tasks.keras")
LIBRARIES = [
    INTERNALS("lightning", "log_version", "_get_next_version", "_version"),
    INTERNALS("lightning", "csv_rows", errors="metrics_keys"),
    INTERNALS(
        "lightning",
        "metrics",
        errors="_results _forward_cache value is_tensor has_reset meta fx on_step on_epoch "
        "reduce_fx is_mean_reduction cumulated_batch_size",
    ),
    INTERNALS("torchmetrics", "metrics", errors="_defaults _computed _reductions dim_zero_sum"),
    Uses(
        "scripts.adapters.lightning",
        "lightning",
        "lightning_patches",
        errors="_check_log_dir_exists _DataConnector prepare_data _TrainingEpochLoop _FitLoop "
        "on_advance_end _SignalConnector register_signal_handlers _on_before_batch_transfer",
    ),
    Uses("tasks.lightning.trainer_view", "torchmetrics", "step_metric", errors="_forward_cache"),
    Uses("scripts.adapters.trainer", "transformers", "trainer_patches", errors="_prepare_inputs"),
    Uses(
        "scripts.adapters.trainer_loop",
        "transformers",
        "trainer_methods",
        errors="_save_checkpoint _load_best_model _load_rng_state",
    ),
    Uses("scripts.files.saved_state", "transformers", "saved_state", "_save_checkpoint"),
    Uses("scripts.adapters.trainer_logs", "trl", "trainer_figures", "_metrics _total_train_tokens"),
    Uses(
        "scripts.adapters.trainer_logs",
        "transformers",
        "trainer_figures",
        "_track_num_input_tokens",
    ),
    Uses("llm.training.attention", "transformers", "packing", "_attn_implementation"),
    Uses("llm.generation.standard_attention", "transformers", "attention", "_attn_implementation"),
    KERAS("torch", "keras_net", errors="_apply _buffers"),
    KERAS(
        "keras",
        "keras_net",
        errors="_flatten_layers _trainable_variables _keras_mask global_state seed_generator "
        "global_seed_generator LossFunctionWrapper",
    ),
    KERAS("keras", "keras_metrics", errors="_direction"),
    Uses("scripts.adapters.keras.imports", "keras", "tensorflow_keras", errors="_tf_keras"),
]
# Another module has required these names by the time that they are used.
REQUIRED_EARLIER = [
    INTERNALS("lightning", "", errors="_on_before_batch_transfer"),
    Uses("scripts.adapters.trainer_loop", "transformers", "", errors="_prepare_inputs"),
]


def cases(table):
    """Return a case for each name, and one for each row in which nothing is hidden."""
    return [
        pytest.param(uses, name, id=f"{uses.check}-{uses.library}-{name or 'present'}")
        for uses in table
        for name in ("", *uses.fallbacks.split(), *uses.errors.split())
    ]


def without(module, name):
    """Return a copy of a module in which a name is misspelled, as if the library had renamed it.

    Unlike deleting the name, this leaves the library working, and also hides what C++ defines.
    """
    spec = importlib.util.find_spec(f"coterie.{module}")
    source = Path(spec.origin).read_text(encoding="utf-8")
    if name:
        source, count = re.subn(rf"\b{name}\b", f"{name}_gone", source)
        assert count, f"{module} no longer uses {name}. Remove it from the table."
    copy = importlib.util.module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, spec.name, copy)  # Dataclasses look their module up.
        exec(compile(source, spec.origin, "exec", dont_inherit=True), vars(copy))
    return copy


def check_hidden(uses, name, check):
    """Hide a name, and check the outcome. Importing the module must never fail."""
    module = without(uses.module, name)
    if name in uses.errors.split():
        message = rf"`[^`]*{name}_gone.*, which {uses.library} \d\S* does not have\. Upgrade"
        with pytest.raises(JobError, match=message):
            check(module)
    else:
        check(module)
