"""Keeps the modules of earlier releases importable after they were moved or merged."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

# Each former module, and the modules that now hold its contents, separated by spaces.
MODULES = {
    "agents.group.commit": "agents.group.step",
    "agents.group.contribution": "agents.group.round_state",
    "agents.group.gradient_round": "agents.group.step",
    "agents.group.held_fragment": "agents.group.fragment_merger",
    "agents.group.local_steps": "agents.group.step",
    "agents.group.round_report": "agents.group.round_state",
    "agents.group.round_shares": "agents.group.round_state",
    "agents.group.synchronize": "agents.group.step",
    "agents.runtime.error_output": "agents.runtime.raised_error",
    "agents.separate.acting.step_rows": "agents.separate.acting.tables",
    "agents.separate.make_student": "agents.separate.learner_slot",
    "agents.user_loop.loader_proxy": "agents.user_loop.proxies",
    "agents.user_loop.optimizer_proxy": "agents.user_loop.proxies",
    "capacity.allocation_report": "capacity.job_allocation",
    "capacity.serving_split": "capacity.serving_plan",
    "cli.deploy_kubernetes_options": "cli.deploy_options",
    "cli.examples": "cli.init",
    "cli.export": "cli.predict",
    "cli.federate": "cli.train",
    "cli.guest": "cli.join",
    "cli.invite": "cli.train",
    "cli.learn_options": "cli.train",
    "cli.plot": "cli.inspect_run",
    "cli.run": "cli.train",
    "cli.serve_replicas": "cli.serve",
    "cli.serve_stages": "cli.serve",
    "cli.up": "cli.train",
    "config.agent_template": "config.template",
    "config.cluster_devices": "config.cluster",
    "config.cluster_schema": "config.cluster",
    "config.script": "config.job",
    "config.task_owners": "config.task_specs",
    "config.task_template": "config.template",
    "coordinator.decisions.quorum": "coordinator.decisions.replanning",
    "coordinator.decisions.silence": "coordinator.rounds.regroup",
    "coordinator.decisions.step_times": "coordinator.decisions.measurements",
    "coordinator.rounds.epoch_end": "coordinator.rounds.evaluate_and_save",
    "coordinator.rounds.leaving": "coordinator.wait_for_agents",
    "coordinator.rounds.reachability": "coordinator.rounds.regroup",
    "coordinator.rounds.script_end": "coordinator.user_scripts",
    "coordinator.separate.restore": "coordinator.separate.coordinator",
    "coordinator.state.raised_errors": "coordinator.state.agents",
    "deploy.check.custom_resources": "deploy.check.schemas",
    "deploy.check.folder": "deploy.check.manifests",
    "deploy.check.pods": "deploy.check.references",
    "deploy.kubernetes.instructions": "deploy.kubernetes.generate",
    "deploy.quantities": "deploy.needs",
    "engines.agent_connections": "launch.agent_connections",
    "engines.checkpoint_writer": "runs.checkpoint_writer",
    "engines.continue_run": "runs.run_folder",
    "engines.coordinator_process": "launch.coordinator_process",
    "engines.coordinator_supervisor": "launch.coordinator_supervisor",
    "engines.demo": "launch.demo",
    "engines.evaluate": "launch.evaluate",
    "engines.federation.connection": "federation.connection",
    "engines.federation.edge_run": "federation.edge_run",
    "engines.federation.edge_terms": "federation.edge_terms",
    "engines.federation.guest_run": "federation.guest_run",
    "engines.federation.keys": "federation.networked",
    "engines.federation.launch": "launch.federate",
    "engines.federation.networked": "federation.networked",
    "engines.federation.python_api": "launch.federate",
    "engines.federation.records": "federation.server",
    "engines.federation.run": "federation.server launch.federate",
    "engines.federation.simulated": "federation.simulated",
    "engines.identity_queries": "coordinator.admission",
    "engines.in_process.separate_tasks": "launch.separate_tasks",
    "engines.in_process.single_device": "launch.single_device",
    "engines.joined_replicas": "serving.replicas.invitation",
    "engines.knowledge_demo": "launch.knowledge_demo",
    "engines.launch": "launch.choose_trainer",
    "engines.load_code": "runs.load_code",
    "engines.make_coordinator": "launch.coordinator_process",
    "engines.measure_needs": "launch.measure_needs",
    "engines.memory_events": "runs.recorder",
    "engines.past_interference": "launch.evaluate",
    "engines.processes.child_process": "machine.child_process",
    "engines.processes.replica_processes": "serving.replicas.processes",
    "engines.processes.signals": "machine.signals",
    "engines.run_folder": "runs.run_folder launch.result",
    "engines.run_keys": "launch.run_keys",
    "engines.serve": "serving.replicas.service",
    "engines.serve_pipelines": "serving.stages.keeper",
    "engines.serve_stages": "serving.stages.service",
    "engines.simulation.plan_serving": "engines.simulation.plan_and_simulate",
    "engines.space_versions": "launch.choose_trainer",
    "engines.train": "launch.train",
    "federation.attacks": "federation.simulated",
    "federation.reputation": "federation.roster",
    "federation.suspects": "federation.private_rounds",
    "knowledge.selection": "knowledge.exchange",
    "knowledge.teacher_trust": "knowledge.exchange",
    "machine.compiler_free_optimizers": "machine.torch_internals",
    "machine.listen_address": "machine.addresses",
    "machine.local_address": "machine.addresses",
    "machine.out_of_memory": "machine.torch_device",
    "monitor.dashboard.decisions": "monitor.dashboard.digest",
    "monitor.dashboard.series": "monitor.dashboard.digest",
    "monitor.dashboard.server": "monitor.dashboard.app",
    "monitor.dashboard.timeline": "monitor.dashboard.agents",
    "monitor.keras_model": "monitor.keras_callbacks",
    "monitor.separate_tasks_table": "monitor.screen",
    "monitor.serving_table": "monitor.screen",
    "monitor.trackers.base": "monitor.trackers.backends",
    "monitor.trackers.mlflow": "monitor.trackers.backends",
    "monitor.trackers.tensorboard": "monitor.trackers.backends",
    "monitor.trackers.trackio": "monitor.trackers.backends",
    "monitor.trackers.wandb": "monitor.trackers.backends",
    "planner.cost.asynchronous": "planner.cost.goodput",
    "planner.cost.failure_rate": "runs.failure_rate",
    "planner.member_subsets": "planner.candidates",
    "planner.placement.colocation": "planner.placement.learners",
    "runs.buffered_log": "runs.event_log",
    "runs.folders": "runs.find_run",
    "runs.progress_figures": "runs.limits",
    "runs.run_meta": "runs.run_folder",
    "serving.answers": "serving.predictions",
    "serving.csv_records": "data.csv_records",
    "serving.csv_table": "data.csv_table",
    "serving.export_check": "serving.export",
    "serving.fit_array": "data.arrays",
    "serving.guess_input": "serving.open",
    "serving.http.refusal": "serving.http.response",
    "serving.huggingface_inputs": "serving.choose_preprocessing",
    "serving.image_folders": "data.images",
    "serving.images": "data.images",
    "serving.input_files": "data.sample_files serving.input_forms",
    "serving.json_samples": "data.json_samples",
    "serving.stages.staged_model": "serving.stages.pipeline",
    "serving.stages.tensors": "serving.stages.stage",
    "serving.table_numbers": "data.table_numbers",
    "serving.table_totals": "data.csv_table",
    "sync.codecs.bit_packing": "sync.codecs.sparse",
    "sync.codecs.blockwise": "sync.codecs.quantization",
    "sync.codecs.eight_and_sixteen_bit": "sync.codecs.quantization",
    "sync.codecs.four_bit": "sync.codecs.quantization",
    "sync.codecs.largest_values": "sync.codecs.sparse",
    "sync.codecs.one_bit": "sync.codecs.quantization",
    "sync.codecs.slices": "sync.fragments",
    "sync.merge": "sync.async_server",
    "sync.p2p_protocols": "sync.exchange",
    "sync.privacy.randomness": "sync.privacy.mechanism",
    "sync.round_context": "sync.exchange",
    "sync.update_scaling": "sync.transforms",
    "tasks.balancing": "tasks.multitask",
    "tasks.dataset_task": "tasks.base",
    "tasks.environments.deadline": "tasks.environments.single",
    "tasks.environments.episode_log": "tasks.environments.single",
    "tasks.environments.pettingzoo_calls": "tasks.environments.joint",
    "tasks.keras_losses": "tasks.keras",
    "tasks.multi_agent.opponents": "tasks.multi_agent.collector",
    "tasks.multi_agent.teams": "tasks.multi_agent.policies",
    "tasks.multi_agent.turns": "tasks.multi_agent.collector",
    "tasks.reinforcement.clipping": "tasks.reinforcement.base",
    "tasks.reinforcement.patched_forward": "tasks.reinforcement.base",
    "tasks.reinforcement.recording": "tasks.reinforcement.episodes",
    "tasks.reinforcement.recurrent": "tasks.reinforcement.actor_critic",
    "tasks.reinforcement.replay_collector": "tasks.reinforcement.replay_task",
    "tasks.reinforcement.segment_collector": "tasks.reinforcement.segments",
    "tasks.reinforcement.sequence_collector": "tasks.reinforcement.segments",
    "tasks.reinforcement.slow_copy": "tasks.reinforcement.networks",
    "tasks.reinforcement.threads": "tasks.reinforcement.networks",
    "tasks.reinforcement.walks": "tasks.reinforcement.table_collector",
    "tasks.remedies": "tasks.references",
    "training.batches": "training.learner",
    "training.finite_loss": "training.learner",
    "training.remarks": "training.learner",
    "training.trained_parameters": "training.parameter_vector",
    "transport.control.error_messages": "transport.control.messages",
    "transport.control.script_messages": "transport.control.messages",
    "transport.control.state_messages": "transport.control.messages",
    "transport.control.unsent_limit": "transport.control.channel",
    "transport.data.gloo": "transport.data.process_group",
    "tasks.lightning.validation": "tasks.lightning.task",
}
PACKAGES = ("engines.federation", "engines.in_process")


class FormerModules(MetaPathFinder, Loader):
    """Imports a former module as a view of the modules that replace it.

    >>> import coterie
    >>> from coterie.engines.train import train
    >>> train is coterie.train
    True
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        if package != "coterie" or (name not in MODULES and name not in PACKAGES):
            return None
        return ModuleSpec(fullname, self, is_package=name in PACKAGES)

    def exec_module(self, module: ModuleType) -> None:
        for name in reversed(MODULES.get(module.__name__.removeprefix("coterie."), "").split()):
            contents = vars(importlib.import_module(f"coterie.{name}"))
            vars(module).update({k: v for k, v in contents.items() if not k.startswith("__")})


def add_former_modules() -> None:
    """Let Python find the former modules wherever it finds no real one."""
    if not any(isinstance(finder, FormerModules) for finder in sys.meta_path):
        sys.meta_path.append(FormerModules())
