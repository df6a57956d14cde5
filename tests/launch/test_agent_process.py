"""An agent's process: its setup from a job, and the code that it runs."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
import torch

from coterie.cluster.transport.control.messages import Goodbye, Welcome
from coterie.config.job import parse_job
from coterie.config.user_code import digests
from coterie.errors import JobError, JoinError
from coterie.launch.processes.agent_process import (
    JoinSettings,
    _build_learner,
    _check_byte_order,
    _code_folder,
    _print_reason,
)
from coterie.tasks.building.references import import_module
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner

MODULE = """
import torch
from torch.utils.data import TensorDataset
def net(): return torch.nn.Linear(3, 2)
def pairs(): return TensorDataset(torch.ones(4, 3), torch.zeros(4, dtype=torch.long))
"""


def job(tmp_path: Path, **given: Any) -> Any:
    module = f"task_of_{tmp_path.name}"  # a name imported once is not looked for again
    (tmp_path / f"{module}.py").write_text(MODULE)
    spec = {"model": f"{module}:net", "train": f"{module}:pairs", "test": f"{module}:pairs"}
    fields = {
        "name": "x",
        "task": spec,
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.5}},
        "batch": 4,
        "until": {"steps": 1.0},
        "root": str(tmp_path),
        **given,
    }
    return parse_job(fields)


def test_a_setup_has_the_job_s_optimizer_schedule_and_seed(tmp_path: Path) -> None:
    schedule = {
        "call": "torch.optim.lr_scheduler:StepLR",
        "with": {"step_size": 1, "gamma": 0.5},
        "every": "step",
    }
    made = setup_from_job(job(tmp_path, scheduler=schedule, seed=7), "cpu")
    learner = ModelLearner(made)
    learner.step([0, 1])
    assert (made.seed, made.scheduler_every, made.device) == (7, "step", "cpu")
    assert learner.optimizer.param_groups[0]["lr"] == 0.25


def test_an_optimizer_with_wrong_arguments_is_refused(tmp_path: Path) -> None:
    wrong = {"call": "torch.optim:SGD", "with": {"learning_rate": 0.5}}
    with pytest.raises(JobError, match=r"The arguments do not fit torch\.optim:SGD\(params"):
        ModelLearner(setup_from_job(job(tmp_path, optimizer=wrong), "cpu"))


def test_repeatable_runs_set_cublas_up_before_the_first_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CUBLAS_WORKSPACE_CONFIG", raising=False)
    found: list[str | None] = []

    def step(*_: Any) -> float:
        found.append(os.environ.get("CUBLAS_WORKSPACE_CONFIG"))
        return 0.0

    monkeypatch.setattr(ModelLearner, "step", step)
    _build_learner(job(tmp_path))
    _build_learner(job(tmp_path, deterministic=True, strategy="all-reduce"))
    assert found == [None, ":4096:8"]


class TestCode:
    SOURCE: ClassVar = {"nets.py": "X = 1\n"}

    def root_of(self, here: Path, ships: bool, accepts: bool) -> tuple[Path, list[Any]]:
        """The folder of an agent's code, and what it sends to the coordinator."""
        sent: list[Any] = []
        source = self.SOURCE if ships else {}
        welcome = Welcome(job={}, code_digests=digests(self.SOURCE), source_files=source)
        place = JoinSettings("h:1", here / "join.key", here, accepts_code=accepts)
        try:
            return _code_folder(place, welcome, SimpleNamespace(send=sent.append)), sent  # type: ignore[arg-type]
        except JobError as refusal:
            return here, [*sent, str(refusal)]

    def test_the_same_code_of_this_machine_is_run(self, tmp_path: Path) -> None:
        (tmp_path / "nets.py").write_text(self.SOURCE["nets.py"])
        assert self.root_of(tmp_path, ships=True, accepts=False) == (tmp_path, [])

    def test_an_agent_with_other_code_leaves_with_a_reason(self, tmp_path: Path) -> None:
        (tmp_path / "nets.py").write_text("X = 2\n")
        _, (bye, refusal) = self.root_of(tmp_path, ships=True, accepts=False)
        assert bye == Goodbye(reason=refusal)
        assert "or is missing: nets.py." in refusal

    def test_shipped_code_runs_only_if_accepted(self, tmp_path: Path) -> None:
        folder, sent = self.root_of(tmp_path, ships=True, accepts=True)
        assert folder != tmp_path
        assert [p.read_text() for p in folder.iterdir()] == ["X = 1\n"]
        assert (sent, list(tmp_path.iterdir())) == ([], [])

    def test_an_agent_that_joins_again_can_import_the_shipped_code(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(sys, "path", [*sys.path])
        monkeypatch.setattr(self, "SOURCE", {"rejoined_nets.py": "X = 1\n"})
        for _ in range(2):
            folder, _ = self.root_of(tmp_path, ships=True, accepts=True)
            assert import_module("rejoined_nets", folder).X == 1
        del sys.modules["rejoined_nets"]

    @pytest.mark.parametrize("allowed", [(), ("shutil",)])
    def test_functions_of_other_modules_need_an_option(
        self, allowed: tuple[str, ...], tmp_path: Path
    ) -> None:
        fields = job(tmp_path, optimizer="shutil:which").model_dump(by_alias=True, mode="json")
        digest_by_file = digests({file.name: file.read_text() for file in tmp_path.glob("*.py")})
        welcome = Welcome(job=fields, code_digests=digest_by_file)
        place = JoinSettings("h:1", tmp_path / "join.key", tmp_path, allowed_modules=allowed)
        sent: list[Any] = []
        client: Any = SimpleNamespace(send=sent.append)
        if allowed:
            assert _code_folder(place, welcome, client) == tmp_path
            return
        with pytest.raises(JobError, match="If you trust it, join with --allow shutil") as refused:
            _code_folder(place, welcome, client)
        assert sent == [Goodbye(reason=str(refused.value))]

    def test_accepting_code_needs_a_run_that_ships_it(self, tmp_path: Path) -> None:
        _, (bye, refusal) = self.root_of(tmp_path, ships=False, accepts=True)
        assert "Start it with `coterie up --ship" in refusal
        assert bye == Goodbye(reason=refusal)


def test_a_big_endian_machine_is_refused() -> None:
    _check_byte_order("little")
    with pytest.raises(JoinError, match="Leave it out of the run"):
        _check_byte_order("big")


def test_agents_split_the_data_of_a_job_alike_without_a_seed(tmp_path: Path) -> None:
    made = job(tmp_path)
    split = "def pairs(p=pairs): return torch.utils.data.random_split(p() + p(), [6, 2])[0]"
    (tmp_path / f"task_of_{tmp_path.name}.py").write_text(MODULE + split)
    indices = []
    for seed in (1, 2):
        torch.manual_seed(seed)  # as a new process does
        indices.append(_build_learner(made).task.train.indices)
    assert indices[0] == indices[1]


def test_an_agent_says_in_words_which_limit_has_ended_the_run(
    capsys: pytest.CaptureFixture[str],
) -> None:
    _print_reason("epochs 2 reached 2")
    assert capsys.readouterr().out == "the run has reached 2 epochs\n"
