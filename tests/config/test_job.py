"""Job files: their meaning, and the errors for invalid ones."""

from __future__ import annotations

import math
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from coterie.config.job import (
    Agents,
    CallableRef,
    Drill,
    Job,
    SchedulerRef,
    dump_job,
    load_job,
    parse_job,
)
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError

TEXT = """\
name: first
task:
  model: {call: nets:small, with: {width: 8}}
  train: sets:train
  test: sets:test
  metrics: {accuracy: sets:accuracy}
optimizer: {call: torch.optim:SGD, with: {lr: 1e-3, momentum: 0.9}}
batch: 64
until: {accuracy: 0.97, epochs: 3}
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "job.yaml"
    path.write_text(TEXT)
    return path


def job_with(**changes: Any) -> Job:
    return parse_job({**yaml.safe_load(TEXT), **changes})


class TestReading:
    def test_missing_keys_have_defaults(self, path: Path) -> None:
        job = load_job(path)
        assert job.task.loss == CallableRef(call="torch.nn.functional:cross_entropy")
        assert (job.strategy, job.agents, job.seed) == ("auto", Agents(), 0)
        assert (job.listen, job.keep_checkpoints, job.baselines) == ("127.0.0.1:0", 3, [])
        assert job.checkpoint_every_s == "auto"

    def test_an_exponent_without_a_point_is_a_number(self, path: Path) -> None:
        assert load_job(path).optimizer.kwargs["lr"] == 0.001

    def test_a_string_is_a_reference_without_arguments(self, path: Path) -> None:
        assert load_job(path).task.train == CallableRef(call="sets:train", kwargs={})

    def test_root_is_the_folder_of_the_file(self, path: Path) -> None:
        assert load_job(path).root == str(path.parent.resolve())

    def test_root_is_relative_to_the_file(self, path: Path) -> None:
        path.write_text(TEXT + "root: code\n")
        assert load_job(path).root == str(path.parent.resolve() / "code")

    def test_a_job_cannot_be_changed(self) -> None:
        with pytest.raises(ValidationError, match="frozen"):
            job_with().batch = 3

    @pytest.mark.slow
    def test_torch_is_not_imported(self) -> None:
        code = "import sys, coterie.config.job; print('torch' in sys.modules)"
        ran = subprocess.run(
            [sys.executable, "-c", code],
            capture_output=True,
            text=True,
            check=True,
            env={"PYTHONPATH": str(Path(__file__).parents[2] / "src")},
        )
        assert ran.stdout.strip() == "False"


class TestRoundTrip:
    def test_a_dumped_job_loads_back_equal_from_anywhere(self, path: Path) -> None:
        job = load_job(
            path, ["agents.speeds=[4, 2, 1]", "scheduler=torch.optim.lr_scheduler:StepLR"]
        )
        copy = path.parent / "runs" / "job.yaml"
        copy.parent.mkdir()
        copy.write_text(dump_job(job))
        assert load_job(copy) == job

    values = st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
        max_leaves=6,
    )

    @pytest.mark.slow
    @settings(max_examples=30, deadline=None)
    @given(kwargs=st.dictionaries(st.text(), values, max_size=4))
    def test_arguments_survive_dumping(
        self, kwargs: dict[str, Any], tmp_path_factory: pytest.TempPathFactory
    ) -> None:
        path = tmp_path_factory.getbasetemp() / "any.yaml"
        job = job_with(optimizer={"call": "torch.optim:SGD", "with": kwargs}, root="/")
        path.write_text(dump_job(job), encoding="utf-8")
        assert load_job(path) == job

    @pytest.mark.parametrize(
        "text",
        ["1e-3", "-2E5", "1.5", "null", "on", "a: b", "", "09", "0o7", "1:30", "1_000", "<<"],
    )
    def test_text_that_looks_like_something_else_stays_text(self, text: str, path: Path) -> None:
        path.write_text(dump_job(job_with(optimizer={"call": "m:f", "with": {"text": text}})))
        assert load_job(path).optimizer.kwargs == {"text": text}


class TestYaml12:
    """Values that YAML 1.1 and 1.2 read differently, and forms that PyYAML does not know."""

    @pytest.mark.parametrize(
        ("text", "value"),
        [
            ("0100", 100),
            ("09", 9),
            ("0o17", 15),
            ("-0x1F", -31),
            ("1_000", 1000),
            ("1:30", "1:30"),
            ("2024-01-01", "2024-01-01"),
            ("1_0", "1_0"),
            ("1e3", 1000.0),
            ("1.", 1.0),
            (".inf", math.inf),
            ("True", True),
            ("~", None),
            ("'off'", "off"),
        ],
    )
    def test_free_values(self, text: str, value: Any, path: Path) -> None:
        path.write_text(TEXT.replace("lr: 1e-3", f"lr: {text}"))
        found = load_job(path).optimizer.kwargs["lr"]
        assert (found, type(found)) == (value, type(value))

    def test_a_number_with_leading_zeros_is_decimal(self, path: Path) -> None:
        assert load_job(path, ["batch=0100"]).batch == 100

    def test_a_time_is_no_number_of_minutes(self, path: Path) -> None:
        with pytest.raises(
            JobError, match=r"`until.minutes` must be a valid number, but is '1:30'"
        ):
            load_job(path, ["until.minutes=1:30"])

    @pytest.mark.parametrize(
        ("text", "remedy"),
        [("off", "write false"), ("Yes", "write true"), ("[{a: no}]", "write false")],
    )
    def test_free_values_that_may_be_a_flag_or_text_are_refused(
        self, text: str, remedy: str, path: Path
    ) -> None:
        with pytest.raises(
            JobError, match=f"optimizer.with: YAML .*{remedy.capitalize()}, or .* in quotes"
        ):
            load_job(path, [f"optimizer.with.norm={text}"])

    @pytest.mark.parametrize(
        ("text", "value"),
        [("yes", True), ("ON", True), ("No", False), ("off", False), ("true", True)],
    )
    def test_flags_have_all_spellings(self, text: str, value: bool, path: Path) -> None:
        assert load_job(path, [f"agents.ship={text}"]).agents.ship is value

    @pytest.mark.parametrize("text", ["1", "maybe", "''"])
    def test_other_values_are_no_flags(self, text: str, path: Path) -> None:
        with pytest.raises(JobError, match="ship` must be a valid boolean"):
            load_job(path, [f"agents.ship={text}"])

    def test_keys_are_names_as_written(self, path: Path) -> None:
        task = "{model: m:n, train: m:t, test: m:t}"
        text = TEXT.partition("task:")[0] + (
            f"task: {{kind: separate, tasks: {{no: {task}, on: {task}, 007: {task}}}}}\n"
            "optimizer: torch.optim:SGD\nbatch: 4\nuntil: {steps: 3}\n"
        )
        path.write_text(text)
        job = load_job(path)
        assert list(job.task.tasks) == ["no", "on", "007"]
        path.write_text(dump_job(job))
        assert load_job(path) == job

    def test_tabs_may_separate_values_but_not_indent(self, path: Path) -> None:
        text = TEXT.replace(": ", ":\t").replace("\nbatch", "\t# as in the paper\n\t\nbatch")
        path.write_text(text)
        assert load_job(path).batch == 64
        path.write_text(TEXT.replace("  train", "\ttrain"))
        with pytest.raises(JobError, match=r"line 4, .* Indent with spaces"):
            load_job(path)

    def test_keys_with_x_hold_anchors(self, path: Path) -> None:
        text = "x-common: &common {lr: 0.5, momentum: 0.1}\n" + TEXT
        path.write_text(text.replace("with: {lr: 1e-3,", "with: {<<: *common,"))
        assert load_job(path).optimizer.kwargs == {"lr": 0.5, "momentum": 0.9}

    def test_merged_keys_are_no_duplicates(self) -> None:
        text = "{a: {b: &b {<<: &c {x: 1}, x: 2}}, d: {<<: *b, y: 3}}"
        assert read_yaml(text, "x") == {"a": {"b": {"x": 2}}, "d": {"x": 2, "y": 3}}

    @pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
    def test_a_byte_order_mark_tells_the_encoding(self, encoding: str, path: Path) -> None:
        path.write_text(TEXT.replace("momentum: 0.9", "note: Größe"), encoding=encoding)
        assert load_job(path).optimizer.kwargs["note"] == "Größe"

    @pytest.mark.parametrize(
        ("data", "remedy"),
        [
            (TEXT.encode() + b"x-name: \xf6", "Save the file as UTF-8"),
            (TEXT.replace("h: 6", "h:\u00a06").encode(), "Line 8 has a no-break space after ':'"),
            (TEXT.replace("lr: ", "lr:\u00a0").encode(), "Line 7 has a no-break space after ':'"),
        ],
        ids=["code page", "no-break space", "no-break space in braces"],
    )
    def test_text_from_other_programs_is_refused_with_the_remedy(
        self, data: bytes, remedy: str, path: Path
    ) -> None:
        path.write_bytes(data)
        with pytest.raises(JobError, match=remedy):
            load_job(path)


class TestOverrides:
    def test_overrides_are_yaml_at_any_depth(self, path: Path) -> None:
        job = load_job(path, ["optimizer.with.lr=1e-2", "until.minutes=5", "agents.remote=2"])
        assert job.optimizer.kwargs == {"lr": 0.01, "momentum": 0.9}
        assert job.until["minutes"] == 5
        assert job.agents == Agents(remote=2)

    def test_the_last_one_wins(self, path: Path) -> None:
        assert load_job(path, ["batch=1", "batch=2"]).batch == 2

    @pytest.mark.parametrize(
        ("override", "words"),
        [
            ("batch", "'batch' does not have the form KEY=VALUE"),
            ("=3", "does not have the form KEY=VALUE"),
            ("until..epochs=3", "does not have the form KEY=VALUE"),
            ("batch.size=3", "`batch` is 64, which has no keys"),
            ("batch=[1", "--set batch=[1: Invalid YAML"),
            ("bacth=3", "--set bacth=3: Unknown key 'bacth' in the job"),
        ],
    )
    def test_invalid_overrides_are_refused(self, path: Path, override: str, words: str) -> None:
        with pytest.raises(JobError) as refusal:
            load_job(path, [override])
        assert words in str(refusal.value)


class TestAgents:
    def test_a_number_is_the_number_of_local_agents(self) -> None:
        assert job_with(agents=3).agents == Agents(local=3)

    def test_auto_is_accepted(self) -> None:
        assert job_with(agents="auto").agents == Agents()

    def test_speeds_set_the_number_of_agents(self) -> None:
        assert Agents(speeds=[4, 2, 1]).local == 3

    def test_the_number_is_unknown_for_auto(self) -> None:
        assert Agents().num_requested is None
        assert Agents(local=2, remote=3).num_requested == 5

    @pytest.mark.parametrize(
        ("agents", "words"),
        [
            ({"local": 2, "speeds": [4, 2, 1]}, "3 speeds for 2 local agents"),
            ({"speeds": [4, 0]}, "`agents.speeds.1` must be greater than 0, but is 0"),
            ({"speeds": [4, float("inf")]}, "a finite number, but is inf"),
            ({"speeds": []}, "The job has no agents"),
            ({"local": 0}, "The job has no agents"),
            (-1, "`agents` must be greater than or equal to 0 or 'auto', but is -1"),
            (True, "a valid integer"),
            ("many", "`agents` must be a valid integer or 'auto', but is 'many'"),
            ([1], "`agents` must be a mapping, but is [1]"),
            ({"local": 1, "remot": 1}, "Did you mean 'remote'?"),
        ],
    )
    def test_invalid_agents_are_refused(self, agents: Any, words: str) -> None:
        with pytest.raises(JobError) as refusal:
            job_with(agents=agents)
        assert words in str(refusal.value)


class TestRefused:
    @pytest.mark.parametrize(
        ("changes", "words"),
        [
            ({"bacth": 3}, "Unknown key 'bacth' in the job. Did you mean 'batch'?"),
            ({"zebra": 3}, "The valid keys are name, task, optimizer"),
            ({"batch": "many"}, "`batch` must be a valid integer, but is 'many'"),
            ({"batch": True}, "`batch` must be a valid integer, but is True"),
            ({"batch": 0}, "`batch` must be greater than 0, but is 0"),
            ({"batch": 2, "agents": 3}, "size 2 is too small for 3 agents"),
            ({"task": 3}, "The task must be a mapping, not 3"),
            ({"name": "../x"}, "name: '../x' is not a valid name"),
            ({"strategy": " "}, "strategy: The strategy is empty"),
            ({"listen": "localhost"}, "listen: 'localhost' is not HOST:PORT"),
            ({"listen": "localhost:70000"}, "'localhost:70000' is not HOST:PORT"),
            ({"listen": "::1:0"}, "IPv6 address in brackets"),
            ({"keep_checkpoints": 0}, "`keep_checkpoints` must be greater than or equal to 1"),
            ({"checkpoint_every_s": 0}, "`checkpoint_every_s` must be greater than 0 or 'auto'"),
            ({"checkpoint_every_s": "daily"}, "or 'auto', but is 'daily'"),
            ({"baselines": ["fast"]}, "`baselines.0` must be 'solo' or 'equal', but is 'fast'"),
            ({"drill": {"kill": "b", "at": 1.5}}, "`drill.at` must be less than 1, but is 1.5"),
            ({"scheduler": {"call": "m:f", "every": "day"}}, "must be 'epoch' or 'step'"),
            ({"deterministic": 1}, "`deterministic` must be a valid boolean, but is 1"),
            ({"until": {}}, "is empty. Use one or more of epochs, steps, minutes, accuracy"),
            ({"until": {"acuracy": 1}}, "unknown limit acuracy. Use one or more of epochs"),
            ({"until": {"epochs": 0}}, "until: The limit `epochs` must be greater than 0, not 0"),
            (
                {"until": {"accuracy": None}},
                "`until.accuracy` must be a valid number, but is",
            ),
        ],
    )
    def test_invalid_jobs_are_refused_in_one_sentence(
        self, changes: dict[str, Any], words: str
    ) -> None:
        with pytest.raises(JobError) as refusal:
            job_with(**changes)
        assert words in str(refusal.value)
        assert "\n" not in str(refusal.value)

    @pytest.mark.parametrize(
        ("optimizer", "words"),
        [
            ("torch.optim.SGD", "form 'module:function'. Did you mean 'torch.optim:SGD'?"),
            ("SGD", "'SGD' does not have the form 'module:function'"),
            ("m:", "'m:' does not have the form 'module:function'"),
            (3, "optimizer: Write 'module:function' or {call: ..., with: ...}, not 3"),
            ({"with": {}}, "The key `optimizer.call` is missing"),
            ({"call": "m:f", "lr": 1}, "Arguments of the call go under `with`"),
            ({"call": "m:f", "with": [1]}, "`optimizer.with` must be a mapping, but is [1]"),
            ({"call": "m:f", "with": {"when": {1}}}, "must be plain values, but is {1}"),
        ],
    )
    def test_invalid_references_are_refused(self, optimizer: Any, words: str) -> None:
        with pytest.raises(JobError) as refusal:
            job_with(optimizer=optimizer)
        assert words in str(refusal.value)

    @pytest.mark.parametrize("name", ["epochs", "minutes", "test_loss"])
    def test_reserved_metric_names_are_refused(self, name: str) -> None:
        task = {**yaml.safe_load(TEXT)["task"], "metrics": {name: "m:f"}}
        with pytest.raises(JobError, match=f"task.metrics: The name '{name}' is reserved"):
            job_with(task=task)

    def test_unknown_keys_of_a_metric_are_reported(self) -> None:
        task = {**yaml.safe_load(TEXT)["task"], "metrics": {"accuracy": {"cal": "m:f"}}}
        with pytest.raises(JobError, match=r"key 'cal' in `task.metrics.accuracy`.*'call'"):
            job_with(task=task)


class TestFiles:
    @pytest.mark.parametrize(
        ("text", "words"),
        [
            ("a: [1", "Invalid YAML:"),
            ("- 1", "must be a mapping of keys to values, not [1]"),
            ("", "job file is empty"),
            ("batch: 1\nbatch: 2", "the key 'batch' twice"),
            ("x: !!python/object/apply:os.getcwd []", "Invalid YAML"),
        ],
    )
    def test_errors_contain_the_file(self, path: Path, text: str, words: str) -> None:
        path.write_text(text)
        with pytest.raises(JobError) as refusal:
            load_job(path)
        assert words in str(refusal.value)
        assert str(path) in str(refusal.value)
        assert "\n" not in str(refusal.value)

    def test_a_missing_file_is_reported(self, tmp_path: Path) -> None:
        with pytest.raises(JobError, match=r"none\.yaml.*Check the path"):
            load_job(tmp_path / "none.yaml")

    def test_a_binary_file_is_refused(self, path: Path) -> None:
        path.write_bytes(b"\xff\xfe\x00")
        with pytest.raises(JobError, match="contains binary data"):
            load_job(path)


def test_a_scheduler_steps_after_each_epoch_by_default() -> None:
    assert SchedulerRef.model_validate("m:f").every == "epoch"
    assert SchedulerRef.model_validate({"call": "m:f", "every": "step"}).every == "step"


def test_a_drill_has_defaults() -> None:
    assert Drill(kill="b") == Drill(kill="b", at=0.35, restart_after_s=1.0)
