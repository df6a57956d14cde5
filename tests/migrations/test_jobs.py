"""Stored jobs get today's names and their versions. A user's job with former names is refused."""

import copy
import json
import pkgutil
from pathlib import Path

import pytest

import coterie
from coterie.config.job import dump_job, load_job, parse_job, parse_queued_job
from coterie.config.user_code import called_names
from coterie.config.yaml_io import read_mapping
from coterie.launch.train import reference_to
from coterie.migrations import references
from coterie.migrations.batch_jobs import TASK as RUN_TASK
from coterie.migrations.batch_jobs import resumed_identity
from coterie.migrations.events import migrate_events
from coterie.migrations.federations import migrate_terms_job
from coterie.migrations.jobs import migrate_job, migrate_meta, migrate_trained_job
from coterie.migrations.references import former_references, migrate_reference
from coterie.migrations.strategies import migrate_strategy
from coterie.pool.sweeps.space import Space
from tests.support.stored_runs import COMPAT

JOB = {"name": "x", "optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 1}}
TASK = {"model": "m:net", "train": "m:train", "test": "m:test"}
STRATEGIES = {
    "kin(8)": "affinity-mean(8)",
    "private(8, 1.0, 1.1)": "dp-fedavg(8, 1.0, 1.1)",
    " robust (8, trim=2)": "trimmed-mean(8, trim=2)",
    "tiers(8, islands=2)": "hierarchical(8, islands=2)",
    'chain(Reduce(law=Mean(), road = "star"))': 'chain(Reduce(rule=Mean(), transport="server"))',
    "chain(Reduce(road='ring'))": "chain(Reduce(transport='peer-to-peer'))",
}
REFERENCES = {
    "coterie.tasks.arrays:Perceptron": "coterie.tasks.datasets.arrays:Perceptron",
    "coterie.tasks.clusters:PerCentre": "coterie:PerCentre",
    "coterie.tasks.network:Gated": "coterie.tasks.multi_task.network:GatedHead",
    "coterie.tasks.views:images": "coterie.tasks.unsupervised.views:images",
    "coterie.tasks.multi_task.weighing:Fixed": "coterie.tasks.multi_task.weighing:FixedWeights",
}


def acting_job(settings, knowledge, algorithm="dqn"):
    task = {"kind": "reinforcement", "environment": "CartPole-v1"}
    task["algorithm"] = {"call": algorithm, "with": settings}
    separate = {"kind": "separate", "tasks": {"a": task, "b": task}}
    return {**JOB, "task": separate, "knowledge": knowledge}


def test_former_keys_are_renamed_without_changing_the_argument():
    stored = acting_job({"discount": 0.5}, {"currency": "policies", "gate": "open", "board": ""})
    before = copy.deepcopy(stored)
    current = acting_job({"gamma": 0.5}, {"method": "policies", "acceptance": "open", "store": ""})
    assert migrate_job(stored) == current
    assert parse_queued_job(json.dumps(stored), "x") == parse_job(current)
    assert stored == before


def test_only_a_stored_search_may_vary_a_former_key():
    base = parse_job(acting_job({"gamma": 0.5}, {"acceptance": "held-out"}))
    space = Space.parse(["knowledge.gate=open,held-out"], 2)
    settings = {"knowledge.gate": "open"}
    assert space.trial_job(base, settings, is_stored=True).knowledge.acceptance == "open"
    with pytest.raises(coterie.JobError, match="Replace it with `acceptance`"):
        space.trial_job(base, settings)


@pytest.mark.parametrize(("model", "is_same"), [("KMeans", True), ("GaussianMixture", False)])
def test_a_batch_job_keeps_the_rows_of_a_task_with_a_former_path(model, is_same):
    stored = {RUN_TASK: {"model": {"call": "coterie.tasks.clusters:KMeans"}}}
    current = {RUN_TASK: {"model": {"call": f"coterie:{model}"}}}
    identity, _ = resumed_identity(current, [], [json.dumps(stored)])
    assert identity == (stored if is_same else current)


def test_the_users_own_names_stay():
    job = acting_job({"discount": "coterie.tasks.views:images"}, None, algorithm="mine:Learner")
    job["script"] = {"args": ["coterie.tasks.views:images"]}
    job["strategy"] = "chain(Every(4), Gossip('ring'), Outer(1.0))"
    assert migrate_job(job) == job


@pytest.mark.parametrize(("former", "current"), STRATEGIES.items())
def test_a_former_strategy_is_migrated_or_refused(former, current):
    assert migrate_strategy(former) == migrate_strategy(current) == current
    assert migrate_meta({"strategy": former}) == {"strategy": current}
    assert migrate_terms_job({"strategy": former}) == {"strategy": current}
    [block] = migrate_events([{"kind": "block", "strategy": former}])
    assert block["strategy"] == current
    coterie.parse(current)
    with pytest.raises(coterie.StrategyError) as refusal:
        coterie.parse(former)
    assert current in str(refusal.value)


@pytest.mark.parametrize(("former", "current"), REFERENCES.items())
def test_a_former_reference_leads_to_what_a_new_job_stores(former, current):
    assert migrate_reference(former) == migrate_reference(current) == current
    assert reference_to(pkgutil.resolve_name(current))["call"] == current
    assert former in former_references(current)


def test_the_tables_lead_to_code_that_exists():
    for module in references._MODULES.values():
        pkgutil.resolve_name(module)
    for module, names in references._CLASSES.items():
        for name in names.values():
            pkgutil.resolve_name(f"{module}:{name}")
    assert {*coterie.__all__} >= references._PUBLIC_NAMES


@pytest.mark.parametrize(
    ("job", "message"),
    [
        (acting_job({}, {"gate": "open"}), "`knowledge` .* `gate`. Replace it with `acceptance`"),
        (acting_job({"discount": 1}, None), "`task.tasks.a.algorithm.with` .* with `gamma`"),
        ({**JOB, "task": TASK, "strategy": "kin(8)"}, r"`strategy` .* with `affinity-mean\(8\)`"),
        ({**JOB, "optimizer": "coterie.tasks.clusters:PerCentre"}, "with `coterie:PerCentre`"),
    ],
)
def test_a_users_job_is_refused_with_the_current_name(job, message):
    with pytest.raises(coterie.JobError, match=message):
        parse_job(job)


@pytest.mark.parametrize(
    ("task", "added"),
    [
        ({"kind": "reinforcement", "space_version": None}, {"space_version": 1}),
        ({"kind": "reinforcement", "space_version": 4}, {}),
        ({"kind": "multi"}, {"balance_version": 1}),
        (
            {"kind": "separate", "tasks": {"a": {"kind": "reinforcement"}}},
            {"split": "random", "tasks": {"a": {"kind": "reinforcement", "space_version": 1}}},
        ),
        (
            {"kind": "language_model", "lora": {"modules": ["q"]}},
            {"model_version": 1, "lora": {"modules": ["q"], "targets": ["q"]}},
        ),
        ({"kind": "language_model", "lora": None}, {"model_version": 1}),
        ({"kind": "language_model", "model_version": 2, "lora": {"rank": 2}}, {}),
    ],
)
def test_only_a_trained_job_gets_the_first_versions(task, added):
    assert migrate_trained_job({"task": task}) == {"task": task | added}
    assert migrate_job({"task": task}) == {"task": task}


@pytest.mark.parametrize("value", [None, 3, "text", [1], {"kind": [], "tasks": 3, "with": 3}])
def test_invalid_values_are_left_to_the_validation(value):
    job = dict.fromkeys(("task", "knowledge", "strategy", "optimizer"), value)
    assert migrate_meta({"job": job}) == {"job": job}
    assert migrate_meta({"job": value, "strategy": value}) == {"job": value, "strategy": value}


def test_migrating_a_stored_job_again_changes_nothing():
    for path in COMPAT.glob("**/runs/*/job.yaml"):
        once = migrate_trained_job(read_mapping(path, "job"))
        assert migrate_trained_job(once) == once


def test_all_of_our_code_that_stored_and_generated_jobs_name_exists():
    files = [*COMPAT.glob("**/runs/*/job.yaml")]
    files += [path for path in COMPAT.rglob("*.yaml") if "Start this job" in path.read_text()]
    for call in {call for path in files for call in called_names(load_job(path))}:
        if call.startswith("coterie"):
            pkgutil.resolve_name(call)


def test_a_generated_job_with_factors_is_federated_without_its_ids(tmp_path, capsys):
    ids = {"name": "reader", "type": "category", "categories": ["007", "4711"], "factors": 4}
    task = {"kind": "table", "train": "a.csv", "label": "y", "classes": ["a", "b"]}
    path = Path(tmp_path, "ratings.yaml")
    path.write_text(json.dumps({**JOB, "task": {**task, "columns": [ids]}}))
    assert load_job(path).task.columns[0].factors == 4
    job = load_job(path, ["federation.guests=2", "until={rounds: 1}", "root=/"])
    assert "4711" not in dump_job(job)
    assert job.task.columns[0].num_buckets
    assert "'reader' are hashed" in capsys.readouterr().err
