"""Keeps the modules of earlier releases importable after they were moved or merged."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec, resolve_name
from types import CodeType, ModuleType

# The modules and packages that have moved from one package to another and kept their names.
# Add new entries at the end, because `stored_path` takes the first one that leads to a module.
MOVED = {
    ("transport.control", "transport.connection"): "handshake probe shutdown tcp",
    ("agents", "scripts"): "adapters ranks relaunch user_loop",
    ("agents.adapters", "machine"): "import_hooks",
    ("cli", "cli.deployment"): (
        "containers deploy deploy_commands deploy_kubernetes deploy_options"
    ),
    ("cli", "cli.inspection"): "dashboard inspect_run runs",
    ("cli", "cli.machines"): ("cache doctor invite_codes join join_code machine_options pairings"),
    ("cli", "cli.models"): (
        "chat evaluate model_options predict serve serve_options serve_ray serve_split"
    ),
    ("cli", "cli.planning"): "plan plan_model",
    ("cli", "cli.training"): "data_job finetune init script_arguments train",
    ("data", "data.pretrained"): ("base_model model_cache model_files received_models"),
    ("data", "llm"): "chat_examples chat_template chats",
    ("runs", "runs.checkpoints"): (
        "best_weights checkpoint checkpoint_writer draft_file failure_rate file_data manifest "
        "pieces staged_files stored_weights weights_file"
    ),
    ("runs", "runs.folder"): (
        "backup_folder backup_job find_run liveness overview requests run_folder run_lock"
    ),
    ("runs", "runs.log"): ("audit event_log event_text events plan_text process_logs"),
    ("serving", "data.pretrained"): "adapter_folder",
    ("serving", "llm"): "generation",
    ("serving", "serving.exports"): "export export_folder",
    ("serving", "serving.inputs"): (
        "choose_preprocessing extra_column input_forms longest_input made_up_inputs preprocessing"
        " raw_tables"
    ),
    ("serving", "serving.loading"): "language_run load open source",
    ("serving", "serving.models"): (
        "conversation huggingface language_model model policy sentence_embeddings torch_model"
    ),
    ("serving", "serving.outputs"): ("class_predictions evaluate_file predictions scores"),
    ("serving.http.openai_api", "llm"): "tool_calls",
    ("serving.stages", "stages.generation"): "packed_head shard_runner",
    ("shards", "data.pretrained"): "weights weights_cache weights_files weights_hub",
    ("shards", "llm"): "frozen size skeleton stored_layout tiny_copy",
    ("tasks", "tasks.building"): "allowed_calls kinds references table_task",
    ("tasks", "tasks.datasets"): "arrays columns data_signature passes samples",
    ("tasks", "tasks.multi_task"): "interference network tables weighing",
    ("tasks", "tasks.unsupervised"): "autoencoder clusters contrastive measures views",
    ("tasks.language_model", "llm"): "attention loss model packing seeds",
    ("data", "data.features"): (
        "column_cells column_dates column_numbers column_types dates duplicates leaks table_codes "
        "table_encoding table_fitting table_split text_tokens"
    ),
    ("data", "data.files"): "data_file hub_dataset hub_splits size_limits sources",
    ("data", "data.samples"): "arrays datasets image_folder images json_samples sample_files split",
    ("data", "data.tables"): (
        "arrow_cells arrow_csv cell_numbers column csv_table excel joined_tables kept_tables "
        "records"
    ),
    ("launch", "launch.demos"): "demo knowledge_demo",
    ("launch", "launch.in_process"): "separate_tasks single_device",
    ("launch", "launch.jobs"): (
        "earlier_run finetune held_out image_job open_job post_training_job table_job table_schema"
    ),
    ("launch", "launch.processes"): (
        "agent_connections agent_presence agent_process coordinator_process data_source full_disk "
        "gpu_agents preload script_exits stage_agent stay"
    ),
    ("launch", "launch.split"): (
        "split_choice split_coordinator split_needs split_process split_restart split_run "
        "split_stalls"
    ),
    ("launch", "launch.start"): (
        "choose_trainer coordinator_supervisor early_imports run_keys script_mode"
    ),
    ("llm", "llm.chat"): (
        "chat_prompt chat_template escaped_text image_inputs image_parts markers template_options "
        "tool_calls"
    ),
    ("llm", "llm.models"): (
        "activation_size cache_size description model seeds size skeleton stored_layout tiny_copy "
        "weight_reader"
    ),
    ("llm", "llm.quantization"): (
        "frozen gpu_kernels integer_matrix integer_rounding quantized quantized_files "
        "quantized_matrix quantized_model rounded_cache rounding_plan"
    ),
    ("llm", "llm.training"): (
        "attention chunked_loss deferred_head fused_attention lora_targets loss packing "
        "row_limiter step_memory token_logprobs token_tree trained_weights"
    ),
    ("llm", "llm.training_data"): (
        "chat_endings chat_examples chat_files chat_forms chat_marks chat_messages chat_records "
        "chat_rendering chat_responses chat_tokens chats choose_options example_text "
        "former_rendering image_examples image_records long_text prompt_tokens template_fields "
        "token_cache validation_split"
    ),
    ("scripts.user_loop", "scripts.user_loop.batches"): (
        "batch_order data_fingerprint drawn_batches prefetch read_ahead shared_loader step_supply "
        "worker_streams"
    ),
    ("scripts.user_loop", "scripts.user_loop.losses"): (
        "autograd_graph cut_trial loss_check model_calls summed_loss"
    ),
    ("scripts.user_loop", "scripts.user_loop.output"): "script_files script_output terminal_lines",
    ("scripts.user_loop", "scripts.user_loop.state"): (
        "carried_variables changed_numbers observed_state registered_state script_seeds "
        "script_state script_variables"
    ),
    ("scripts.user_loop", "scripts.user_loop.steps"): (
        "gradient_accumulation gradient_edits micro_batches multi_optimizer open_step schedules "
        "script_calls step_collectives turns whole_batch"
    ),
    ("api", "launch"): "options",
    ("cli.machines", "launch.display"): "invite_codes",
    ("serving.http.generation", "llm.chat"): "history",
    ("engines.processes", "machine"): "fork_client fork_server",
    ("cli", "launch"): "protect_inputs",
    ("machine", "machine.compute"): (
        "device_failure device_query device_speed devices gpu_health gpu_use host_copies "
        "less_memory memory_limit precision torch_device"
    ),
    ("machine", "machine.console"): (
        "output_capture output_relay shell_commands standard_streams terminal"
    ),
    ("machine", "machine.dependencies"): (
        "import_hooks libraries onnx_runtime openmp patching private_names python_random "
        "torch_import torch_internals torch_modules"
    ),
    ("machine", "machine.files"): (
        "atomic_file byte_ranges file_locks mapped_files open_files records"
    ),
    ("machine", "machine.host"): ("doctor identity keep_awake lent_agents pause pod upgrade"),
    ("machine", "machine.limits"): ("cpu_quota file_limit resources throttle"),
    ("machine", "machine.network"): ("addresses event_loop interfaces local_sockets"),
    ("machine", "machine.processes"): (
        "active_wait activity_meter child_process fork_client fork_safety fork_server "
        "parent_process process_replacement signals standby watchdog"
    ),
    ("pool", "workspaces"): "consent",
}
RENAMED = {
    "serving.outputs.chat_predictions": "serving.batch.prompts",
    "agents.process": "launch.agent_process",
    "scripts.adapters.ddp": "scripts.adapters.shared_ddp.patches",
    "scripts.adapters.ddp_accumulation": "scripts.adapters.shared_ddp.accumulation",
    "scripts.adapters.ddp_batches": "scripts.adapters.shared_ddp.batches",
    "scripts.adapters.ddp_call_sites": "scripts.adapters.shared_ddp.call_sites",
    "scripts.adapters.ddp_loop": "scripts.adapters.shared_ddp.loop",
    "scripts.adapters.ddp_metrics": "scripts.adapters.shared_ddp.metrics",
    "scripts.adapters.ddp_numbering": "scripts.adapters.shared_ddp.numbering",
    "scripts.adapters.ddp_optimizers": "scripts.adapters.shared_ddp.optimizers",
    "serving.export_split": "serving.exports.export_language_model",
    "serving.exports.export_split": "serving.exports.export_language_model",
    "serving.http.openai_api.api": "serving.http.client_apis",
    "serving.http.openai_api.choices": "serving.http.generation.choices",
    "serving.generation.load": "serving.loading.load_engine",
    "serving.stages.generation_stage": "stages.generation.stage",
    "serving.stages.generation_wire": "stages.generation.wire",
    "tasks.language_model.task": "tasks.fine_tuning",
    "tasks.multitask": "tasks.multi_task.task",
    "launch.lending.asker": "launch.lending.work_poller",
    "stages.post_training.cast": "stages.post_training.role_assignments",
    "workspaces.visit": "workspaces.session",
}
# Each module, by any of its paths, and the former modules whose contents it holds. A leading dot
# means the same package.
FORMER = {
    "agents.group.fragment_merger": ".held_fragment",
    "agents.group.parameter_server": ".round_aggregator",
    "agents.group.recovery": ".state_transfer",
    "agents.group.round_state": ".contribution .round_report .round_shares",
    "agents.group.step": (
        ".buffers .commit .deviation .gradient_round .local_steps .missing_gradients .synchronize"
    ),
    "agents.group.worker": ".async_rounds",
    "agents.process": "agents.separate.process",
    "agents.runtime.raised_error": ".error_output",
    "agents.separate.acting.tables": ".step_rows",
    "agents.separate.learner_slot": ".make_student",
    "agents.user_loop.api": ".best_weights",
    "agents.user_loop.group_agent": ".best_weights",
    "agents.user_loop.multi_optimizer": ".other_optimizers",
    "agents.user_loop.proxies": ".loader_proxy .optimizer_proxy .rollouts",
    "agents.user_loop.script_calls": ".gradient_clipping",
    "agents.user_loop.script_output": ".prints",
    "agents.user_loop.summed_loss": ".loss_graph",
    "agents.user_loop.thread_handoff": ".handoff",
    "capacity.job_allocation": ".allocation_report",
    "capacity.serving_plan": ".serving_split",
    "cli.deploy_options": ".deploy_kubernetes_options",
    "cli.init": ".examples",
    "cli.inspect_run": ".plot",
    "cli.join": ".guest",
    "cli.predict": ".export",
    "cli.serve": ".serve_replicas .serve_stages",
    "cli.train": ".federate .invite .learn_options .run .up",
    "combine.conflict": ".gramian",
    "config.cluster": ".cluster_devices .cluster_schema",
    "config.job": ".script",
    "config.task_specs": ".task_owners",
    "config.template": ".agent_template .task_template",
    "coordinator.admission": "engines.identity_queries",
    "coordinator.coordinator": ".restore",
    "coordinator.decisions.measurements": ".step_times",
    "coordinator.decisions.replanning": ".quorum",
    "coordinator.lifecycle": "coordinator.rounds.leaving .wait_for_agents",
    "coordinator.message_handlers": ".user_errors",
    "coordinator.rounds.evaluate_and_save": ".best_weights .epoch_end .standby",
    "coordinator.rounds.regroup": "coordinator.decisions.silence .reachability",
    "coordinator.separate.coordinator": ".restore",
    "coordinator.separate.placement": ".grouping",
    "coordinator.separate.run_state": ".learners",
    "coordinator.state.agents": ".failure_detector .raised_errors",
    "coordinator.state.base_run": ".outbox",
    "coordinator.state.membership": "planner.partition.reachability",
    "coordinator.state.progress": ".checkpoints",
    "coordinator.user_scripts": "coordinator.rounds.script_end",
    "data.arrays": "serving.fit_array",
    "data.csv_table": (
        ".csv_records .table_numbers serving.csv_records serving.csv_table serving.table_numbers "
        "serving.table_totals"
    ),
    "data.images": "serving.image_folders serving.images",
    "data.json_samples": "serving.json_samples",
    "data.pretrained.model_files": "serving.hub",
    "data.sample_files": "serving.input_files",
    "deploy.check.manifests": ".folder",
    "deploy.check.references": ".pods",
    "deploy.check.schemas": ".custom_resources",
    "deploy.kubernetes.generate": ".instructions",
    "deploy.needs": ".quantities",
    "engines.simulation.plan_and_simulate": ".plan_serving",
    "engines.simulation.simulation": ".described_cluster",
    "federation.aggregation": ".state",
    "federation.connection": "engines.federation.connection",
    "federation.edge_run": "engines.federation.edge_run .offline",
    "federation.guest_run": "engines.federation.guest_run",
    "federation.networked": "engines.federation.keys engines.federation.networked",
    "federation.private_guest": ".masked_statistics",
    "federation.private_rounds": ".suspects",
    "federation.roster": ".reputation",
    "federation.server": "engines.federation.records engines.federation.run",
    "federation.simulated": "engines.federation.simulated .attacks",
    "federation.terms": "engines.federation.edge_terms",
    "knowledge.exchange": ".outcomes .selection .teacher_trust",
    "knowledge.transfer_method": ".rows",
    "launch.agent_connections": "engines.agent_connections",
    "launch.choose_trainer": "engines.launch engines.space_versions",
    "launch.coordinator_process": "engines.coordinator_process engines.make_coordinator",
    "launch.coordinator_supervisor": "engines.coordinator_supervisor",
    "launch.demo": "engines.demo",
    "launch.evaluate": "engines.evaluate engines.past_interference",
    "launch.federate": (
        "engines.federation.launch engines.federation.python_api engines.federation.run"
    ),
    "launch.knowledge_demo": "engines.knowledge_demo",
    "launch.measure_needs": "engines.measure_needs",
    "launch.result": "engines.run_folder",
    "launch.run_keys": "engines.run_keys",
    "launch.separate_tasks": "engines.in_process.separate_tasks",
    "launch.single_device": "engines.in_process.single_device",
    "launch.split_run": ".split_loop",
    "launch.train": "engines.train",
    "llm.generation.compiled_blocks": ".block_graph .cpu_kernels .integer_block",
    "llm.kernels.program": ".graph",
    "machine.addresses": ".listen_address .local_address .borrowed_socket transport.control.dial",
    "machine.child_process": "engines.processes.child_process",
    "machine.signals": "engines.processes.signals",
    "machine.torch_device": ".out_of_memory",
    "machine.torch_import": ".huge_pages",
    "machine.torch_internals": ".compiler_free_optimizers",
    "monitor.dashboard.agents": ".timeline",
    "monitor.dashboard.app": ".server",
    "monitor.dashboard.digest": ".decisions .series",
    "monitor.keras_callbacks": ".keras_model",
    "monitor.screen": ".separate_tasks_table .serving_table",
    "monitor.trackers.backends": ".base .mlflow .tensorboard .trackio .wandb",
    "planner.candidates": ".member_subsets",
    "planner.cost.goodput": ".asynchronous",
    "planner.cost.speed_update": ".online_regression",
    "planner.partition.batch_shares": ".pipeline_schedule",
    "planner.placement.learners": ".colocation",
    "planner.reasons": ".alternatives",
    "runs.checkpoint_writer": "engines.checkpoint_writer",
    "runs.event_log": ".buffered_log",
    "runs.failure_rate": "planner.cost.failure_rate",
    "runs.find_run": ".folders",
    "runs.limits": ".progress_figures",
    "runs.load_code": "engines.load_code",
    "runs.recorder": "engines.memory_events",
    "runs.run_folder": "engines.continue_run engines.run_folder .run_meta",
    "serving.batching": ".watchdog",
    "serving.choose_batching": ".row_independence",
    "serving.choose_preprocessing": ".huggingface_inputs",
    "serving.export": ".export_check",
    "serving.http.descriptions": ".openapi",
    "serving.http.response": ".refusal",
    "serving.http.tensors": ".json_body",
    "serving.input_forms": ".input_files",
    "serving.load": ".build_model",
    "serving.made_up_inputs": ".export_inputs",
    "serving.open": ".guess_input",
    "serving.predictions": ".answers",
    "serving.replicas.invitation": "engines.joined_replicas",
    "serving.replicas.pool": ".routing",
    "stages.processes": "engines.processes.replica_processes serving.replicas.processes",
    "serving.replicas.keeper": "engines.serve .service",
    "serving.replicas.replica": ".joined",
    "serving.stages.outline": ".weights",
    "serving.stages.pipeline": ".remote_stage .staged_model",
    "serving.stages.service": "engines.serve_pipelines engines.serve_stages .keeper",
    "serving.stages.stage": ".tensors",
    "sync.async_server": ".merge",
    "sync.codecs.quantization": ".blockwise .eight_and_sixteen_bit .four_bit .one_bit",
    "sync.codecs.sparse": ".bit_packing .largest_values",
    "sync.exchange": ".p2p_protocols .round_context",
    "sync.fragments": "sync.codecs.slices",
    "sync.privacy.mechanism": ".randomness",
    "sync.transforms": ".update_scaling",
    "tasks.base": ".dataset_task",
    "tasks.environments.joint": ".pettingzoo_calls",
    "tasks.environments.single": ".deadline .episode_log",
    "tasks.environments.spaces": ".old_gym",
    "tasks.keras": ".keras_losses",
    "tasks.lightning.task": ".fit .validation",
    "tasks.lightning.trainer_view": ".logged_values",
    "tasks.multi_agent.algorithms": ".collector .opponents .turns",
    "tasks.multi_agent.policies": ".teams",
    "tasks.multitask": ".balancing .groups .sources",
    "tasks.references": ".remedies",
    "tasks.reinforcement.actor_critic": ".recurrent",
    "tasks.reinforcement.base": ".clipping .patched_forward",
    "tasks.reinforcement.episodes": ".recording",
    "tasks.reinforcement.networks": ".slow_copy .threads",
    "tasks.reinforcement.replay_task": ".replay .replay_collector",
    "tasks.reinforcement.segments": ".segment_collector .sequence_collector",
    "tasks.reinforcement.table_task": ".table_collector .walks",
    "training.learner": ".batches .finite_loss .remarks",
    "training.parameter_vector": ".freed_memory .trained_parameters",
    "transport.control.admission": ".agent_name",
    "transport.control.channel": ".unsent_limit",
    "transport.control.encoding": ".compatibility",
    "transport.control.messages": ".error_messages .script_messages .state_messages .task_messages",
    "transport.control.port_forwarder": ".greeting",
    "transport.data.process_group": ".gloo .silent_connections",
    "transport.data.relay": ".relay_collectives",
}
PACKAGES = ("engines.federation", "engines.in_process", "tasks.language_model")
NEW_PATHS = RENAMED | {
    f"{former}.{name}": f"{package}.{name}"
    for (former, package), names in MOVED.items()
    for name in names.split()
}


def current_path(name: str) -> str:
    """Return today's path of a module below `coterie`.

    >>> current_path("agents.user_loop.turns"), current_path("config.job")
    ('scripts.user_loop.steps.turns', 'config.job')
    """
    package, dot, module = name.rpartition(".")
    moved = NEW_PATHS.get(name) or (f"{current_path(package)}.{module}" if dot else name)
    return name if moved == name else current_path(moved)


def stored_path(module: str) -> str:
    """Return the path by which jobs refer to a module, so that a move does not change a job.

    >>> stored_path("coterie.tasks.unsupervised.clusters")
    'coterie.tasks.clusters'
    """
    package, _, name = module.partition(".")
    if package != "coterie":
        return module
    current = current_path(name)
    return next((f"coterie.{old}" for old in NEW_PATHS if MODULES[old][0] == current), module)


def _replacements() -> dict[str, list[str]]:
    found = {former: [current_path(former)] for former in NEW_PATHS}
    for module, formers in FORMER.items():
        for former in formers.split():
            name = resolve_name(former, module.rpartition(".")[0])
            found.setdefault(name, []).append(current_path(module))
    return found


MODULES = _replacements()


class FormerModules(MetaPathFinder, Loader):
    """Imports a former module as the moved module, or as a view of those that replace it.

    >>> import coterie
    >>> from coterie.engines.train import train
    >>> train is coterie.train
    True
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        if package != "coterie":
            return None
        if name in PACKAGES or (name in MODULES and name not in NEW_PATHS):
            return ModuleSpec(fullname, self, is_package=name in PACKAGES)
        current = current_path(name)
        moved = find_spec(f"coterie.{current}") if current != name else None
        if moved is None:
            return None
        is_package = moved.submodule_search_locations is not None
        return ModuleSpec(
            fullname, self, origin=moved.origin, loader_state=moved.name, is_package=is_package
        )

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code of a moved module, which `python -m` runs."""
        moved = find_spec(f"coterie.{current_path(fullname.removeprefix('coterie.'))}")
        if moved and isinstance(moved.loader, SourceFileLoader):
            return moved.loader.get_code(moved.name)
        return None

    def exec_module(self, module: ModuleType) -> None:
        spec = module.__spec__
        # A package stays a view, or Python would load its files again under their former paths.
        if spec and spec.loader_state and spec.submodule_search_locations is None:
            sys.modules[spec.name] = importlib.import_module(spec.loader_state)
            return
        for name in MODULES.get(module.__name__.removeprefix("coterie."), ()):
            contents = vars(importlib.import_module(f"coterie.{name}"))
            vars(module).update({k: v for k, v in contents.items() if not k.startswith("__")})


def add_former_modules() -> None:
    """Let Python find the former modules wherever it finds no real one."""
    if not any(isinstance(finder, FormerModules) for finder in sys.meta_path):
        sys.meta_path.append(FormerModules())


def former_submodule(package: str, name: str) -> ModuleType:
    """Return a moved module for the `__getattr__` of the package that used to import it."""
    if f"{package}.{name}".removeprefix("coterie.") not in NEW_PATHS:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")
