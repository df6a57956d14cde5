"""Runs a script alone and on real agents, all forked from one process that has the libraries."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from coterie.runs.log.event_log import read
from tests.support.forks import await_exit, fork, run_program

SCRIPTS = Path(__file__).with_name("hf_scripts")
COMPARED = ("step", "eval_loss", "grad_norm", "learning_rate", "average")


class Runs:
    """The runs of one test, whose scripts write to the folders `plain` and `shared`."""

    def __init__(self, desk: Any) -> None:
        self.desk, self.plain, self.shared = desk, desk.folder / "plain", desk.folder / "shared"

    def _fork(self, name: str, *words: object, **variables: str) -> Any:
        return fork(self.desk.folder / f"{name}.log", run_program, words, SCRIPTS, ".", variables)

    def alone(self, script: str, options: dict[str, Any], num_ranks: int = 0) -> None:
        """Run a script without Coterie: under plain Python, or with the variables of torchrun."""
        words = SCRIPTS / script, self.plain, json.dumps(options)
        processes = [self._fork("plain", *words, **each) for each in _ranks(num_ranks) or [{}]]
        log = self.desk.folder / "plain.log"
        assert not any(await_exit(processes, log)), log.read_text()

    def together(
        self, script: str, options: dict[str, Any], *flags: str, num_agents=3, num_restarts=0
    ):
        agents = json.dumps({"local": 0, "remote": num_agents, "use_all": True})
        words = ["--listen", "127.0.0.1:0", "--json", "--runs", self.desk.runs]
        words += ["--set", f"agents={agents}", *(flags or ["--exact"])]
        up = self.desk.start("up", *words, SCRIPTS / script, self.shared, json.dumps(options))
        (self.desk.folder / "command.pid").write_text(str(up.pid))
        join = shlex.split(next(line for line in up.stderr if "coterie join" in line))[1:5]

        def start(name: str) -> Any:
            return self._fork(
                name, "coterie.cli", *join, "--name", name, "--root", SCRIPTS, "--threads", 1
            )

        processes = {f"agent-{n}": start(f"agent-{n}") for n in range(num_agents)}
        with ThreadPoolExecutor() as pool:
            finished, is_refused = pool.submit(self.desk.finish, up), False
            while wait([finished], timeout=0.2).not_done:
                have_left = not any(process.is_alive() for process in processes.values())
                if have_left and not is_refused and self._has_refused():
                    is_refused = True
                    up.send_signal(signal.SIGINT)  # the run would wait for other agents
                for name, process in processes.items():
                    if num_restarts and process.exitcode == -signal.SIGKILL:
                        processes[name], num_restarts = start(f"{name}-again"), num_restarts - 1
        for process in processes.values():
            process.kill()
            process.join()
        return finished.result()

    def _has_refused(self) -> bool:
        """Return whether the run has reported an error, and has not restarted since."""
        events = (e for e in self.events() if "times as large" not in e.get("reason", ""))
        kinds = [e["kind"] for e in events if e["kind"] in ("run", "offence", "error")]
        return kinds[-1:] not in ([], ["run"])

    def events(self) -> list[dict[str, Any]]:
        logs = [*self.desk.runs.glob("*/events.jsonl")]  # a refused run leaves no folder
        return read(max(logs, key=os.path.getmtime)) if logs else []

    def weight_difference(self) -> float:
        (file,) = self.plain.glob("*model.safetensors")  # PEFT saves only its adapter.
        plain, shared = load_file(file), load_file(self.shared / file.name)
        return max(float((plain[name] - shared[name]).abs().max()) for name in plain)

    def compare(self, script: str, options: dict[str, Any], *flags: str, **group: int) -> None:
        """Assert that agents write the weights, checkpoints and logs of the plain script."""
        self.alone(script, options)
        finished = self.together(script, options, "--exact", *flags, **group)
        assert finished.code == 0, finished.err
        kills = options.get("kills", [])
        assert len([*self.desk.folder.glob("killed *")]) == len(kills)
        assert any(len(e["shares"]) > 1 for e in self.events() if e["kind"] == "block")
        assert self.weight_difference() < 1e-5
        assert _checkpoint_files(self.shared) == _checkpoint_files(self.plain)
        is_trainer = (self.plain / "trainer_state.json").exists()
        keys = COMPARED if kills and not is_trainer else (*COMPARED, "loss", "train_loss")
        assert logged(self.shared, keys) == pytest.approx(logged(self.plain, keys), rel=1e-4)

    def compare_ranks(self, script: str, options: dict[str, Any], *flags: str) -> None:
        """Assert that two real ranks write the weights, checkpoints and logs of torchrun."""
        self.alone(script, options, num_ranks=2)
        finished = self.together(script, options, "--ranks", "2", *flags, num_agents=2)
        assert finished.code == 0, finished.err
        assert len([*self.desk.folder.glob("killed *")]) == len(options.get("kills", []))
        assert self.weight_difference() < 1e-5
        assert _checkpoint_files(self.shared) == _checkpoint_files(self.plain)
        keys = (*COMPARED, "loss")
        assert logged(self.shared, keys) == pytest.approx(logged(self.plain, keys), abs=1e-4)


def _ranks(num: int) -> list[dict[str, str]]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(server.getsockname()[1])}
    common |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(num))
    return [{**common, "RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(num)]


def _checkpoint_files(out: Path) -> set[Path]:
    return {
        path.relative_to(out) for path in out.glob("checkpoint-*/*") if "coterie" not in path.name
    }


def logged(out: Path, keys: tuple[str, ...]) -> list[float]:
    if (out / "tracked.jsonl").exists():
        rows = map(json.loads, (out / "tracked.jsonl").read_text().splitlines())
    else:
        rows = json.loads((out / "trainer_state.json").read_text())["log_history"]
    return [row[key] for row in rows for key in keys if key in row]
