from __future__ import annotations

import re
from pathlib import Path
from typing import Any, get_args

import pytest
from pydantic import BaseModel

from coterie.config.cluster import Cluster
from coterie.config.job import Agents, CallableRef, Drill, Job, SchedulerRef, load_job
from coterie.config.task_specs import AnySpec, MultiSpec
from coterie.config.template import json_schema, write_job
from coterie.config.yaml_io import read_mapping, read_yaml
from coterie.errors import CoterieError, JobError

EXAMPLES = Path(__file__).parents[2] / "examples"
MODELS = (Job, *get_args(AnySpec), CallableRef, SchedulerRef, Agents, Drill)


def faults(value: Any, part: Any, whole: Any) -> list[str]:
    """The errors of a value by a JSON Schema; supports only keywords that ours use."""
    if "$ref" in part:
        return faults(value, whole["$defs"][part["$ref"].rpartition("/")[2]], whole)
    if several := part.get("anyOf") or part.get("oneOf"):
        tried = [faults(value, each, whole) for each in several]
        return [] if [] in tried else min(tried, key=len)
    kinds = {"object": dict, "array": list, "string": str, "boolean": bool, "null": type(None)}
    kinds |= {"integer": int, "number": int | float}  # type: ignore[dict-item]
    kind = part.get("type")
    if kind and (not isinstance(value, kinds[kind]) or (kind != "boolean" and value is True)):
        return [f"{value!r} is no {kind}"]
    found = [f"{value!r} is no {part['const']}"] if value != part.get("const", value) else []
    found += [f"{value!r} is none of them"] if value not in part.get("enum", [value]) else []
    found += [] if re.search(part.get("pattern", ""), str(value)) else [f"{value!r} is misspelt"]
    if isinstance(value, list):
        return found + [f for each in value for f in faults(each, part.get("items", {}), whole)]
    if not isinstance(value, dict):
        return found
    known, more = part.get("properties", {}), part.get("additionalProperties", {})
    found += [f"{key} is missing" for key in part.get("required", []) if key not in value]
    for key, inner in value.items():
        allowed = known.get(key, more)
        found += [f"{key} is unknown"] if allowed is False else faults(inner, allowed or {}, whole)
    return found


class TestJob:
    def test_the_file_loads_as_the_given_job(self, tmp_path: Path) -> None:
        path = tmp_path / "first.yaml"
        job = write_job(path, "nets", ["task.model=nets:small", "agents.remote=1"], "s.json")
        assert path.read_text().startswith("# yaml-language-server: $schema=s.json\n")
        assert load_job(path) == job.model_copy(update={"root": str(tmp_path)})
        assert (job.name, job.task.model.call, job.task.test.call) == (
            *("first", "nets:small", "nets:test_set"),
        )
        assert job.agents == Agents(remote=1)

    def test_a_job_with_several_tasks_can_be_written(self, tmp_path: Path) -> None:
        head = "tasks: {odd: {model: nets:head}}, train: sets:all, test: sets:all"
        job = write_job(tmp_path / "first.yaml", "nets", [f"task={{trunk: nets:t, {head}}}"], "")
        assert isinstance(job.task, MultiSpec)
        written = json_schema(Job)
        value = read_yaml((tmp_path / "first.yaml").read_text(), "job")
        assert faults(value, written, written) == []

    def test_the_file_is_short(self, tmp_path: Path) -> None:
        write_job(tmp_path / "first.yaml", "nets", (), "", metrics=["accuracy"])
        assert len((tmp_path / "first.yaml").read_text().splitlines()) <= 15

    @pytest.mark.parametrize("model", MODELS)
    def test_every_key_has_a_description(self, model: type[BaseModel]) -> None:
        silent = [name for name, field in model.model_fields.items() if not field.description]
        assert silent == []

    def test_existing_files_are_not_overwritten(self, tmp_path: Path) -> None:
        path = tmp_path / "first.yaml"
        path.write_text("mine")
        with pytest.raises(JobError, match=r"already exists. Choose another"):
            write_job(path, "nets", (), "")
        assert path.read_text() == "mine"
        with pytest.raises(CoterieError, match=r"Cannot write .*: No such file or directory"):
            write_job(tmp_path / "no" / "first.yaml", "nets", (), "")

    def test_invalid_jobs_are_not_written(self, tmp_path: Path) -> None:
        with pytest.raises(JobError, match="Did you mean 'batch'"):
            write_job(tmp_path / "first.yaml", "nets", ["bacth=3"], "")
        assert list(tmp_path.iterdir()) == []


class TestSchema:
    @pytest.mark.parametrize(
        ("model", "file"),
        [(Job, "01_digits/job.yaml"), (Cluster, "03_cluster/cluster.yaml")],
    )
    def test_the_schema_accepts_the_examples(self, model: type[BaseModel], file: str) -> None:
        written = json_schema(model)
        assert faults(read_mapping(EXAMPLES / file, "file"), written, written) == []
        assert ">>>" not in str(written)

    @pytest.mark.parametrize(
        ("override", "fault"),
        [
            ({"bacth": 3}, "bacth is unknown"),
            ({"batch": "3"}, "'3' is no integer"),
            ({"optimizer": "torch.optim.SGD"}, "'torch.optim.SGD' is misspelt"),
            ({"agents": {"remot": 1}}, "{'remot': 1} is no integer"),
            ({"agents": 3, "scheduler": "torch.optim.lr_scheduler:ConstantLR"}, None),
            ({"agents": "auto", "drill": {"kill": "agent-1"}}, None),
        ],
    )
    def test_the_schema_refuses_invalid_jobs(
        self, override: dict[str, Any], fault: str | None
    ) -> None:
        written = json_schema(Job)
        value = {**read_mapping(EXAMPLES / "01_digits" / "job.yaml", "job"), **override}
        assert (faults(value, written, written) == []) == (fault is None)
        assert fault is None or fault in faults(value, written, written)

    def test_the_schema_accepts_generated_files(self, tmp_path: Path) -> None:
        written = json_schema(Job)
        write_job(tmp_path / "first.yaml", "nets", (), "")
        value = read_yaml((tmp_path / "first.yaml").read_text(), "job")
        assert faults(value, written, written) == []
