"""The commands: what they call, what they print, and what they refuse."""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from coterie import cli, errors
from coterie.cli import app
from coterie.cli.training import init as examples
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.config.cluster import JobStepCost
from coterie.config.job import Job
from coterie.engines.simulation import plan_and_simulate
from coterie.errors import CoterieError, JobError, TrainingError
from coterie.launch.demos import demo
from coterie.launch.processes import agent_process as process
from coterie.machine.host import doctor
from coterie.machine.limits import resources
from coterie.machine.processes import parent_process
from coterie.monitor import screen
from coterie.runs.checkpoints.checkpoint import save
from coterie.runs.folder.run_lock import exclusive_use
from tests.support.refusals import refusal

ROOT = Path(__file__).parents[1]
EXAMPLES = ROOT / "examples"
ERRORS = [e for e in vars(errors).values() if isinstance(e, type) and issubclass(e, CoterieError)]
ERRORS.remove(errors.PeerUnreachable)  # It takes a peer's name, and never leaves a worker.
WARNING = {"kind": "warning", "time_s": 1.0, "text": "a full disk"}
DECISION = {"kind": "decision", "number": 1, "cause": "first plan", "chosen": {}}
JOB = """\
name: first
task: {model: nets:small, train: sets:train, test: sets:test}
optimizer: torch.optim:SGD
batch: 64
until: {epochs: 3}
"""


@dataclass
class FakeLaunch:
    """Replaces `launch`: records its arguments, shows some events, and returns or raises."""

    exit_code: int = 0
    error: Exception | None = None
    events: list[dict[str, Any]] = field(default_factory=lambda: [WARNING])
    job: Job | None = None
    runs: Path | None = None
    resume: Path | None = None

    def __call__(
        self, job: Job, runs: Path, resume: Path | None, show: Callable[[dict[str, Any]], None]
    ) -> SimpleNamespace:
        self.job, self.runs, self.resume = job, runs, resume
        for event in self.events:
            show(event)
        if self.error:
            raise self.error
        folder = runs / job.name
        return SimpleNamespace(
            folder=folder,
            exit_code=self.exit_code,
            summary={"folder": str(folder), "seconds": 2.0},
            resume_command="coterie train JOB --resume-from RUN",
        )


@pytest.fixture
def launch(monkeypatch: pytest.MonkeyPatch) -> FakeLaunch:
    fake = FakeLaunch()
    module = ModuleType("coterie.launch.start.choose_trainer")
    module.launch = fake  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return fake


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "job.yaml"
    path.write_text(JOB)
    return path


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    return tmp_path / "runs"


def coterie(*words: object) -> Any:
    return CliRunner().invoke(app, [str(word) for word in words])


def flat(result: Any) -> str:
    """An error message without typer's frame."""
    return " ".join(re.sub("[│╭╮╰╯─]", " ", result.stderr).split())


def last_json(result: Any) -> Any:
    return json.loads(result.stdout.splitlines()[-1])


def write_run(folder: Path, *events: dict[str, Any]) -> None:
    folder.mkdir(parents=True)
    lines = [json.dumps({"seq": seq, "time_s": 1.0, **e}) for seq, e in enumerate(events)]
    (folder / "events.jsonl").write_text("".join(f"{line}\n" for line in lines))


MODEL = ("--step", "--model", "--device", "--use")
BATCH = ("--agents", "--invite", "--listen", "--keys", "--engine", "--ray-address", "--encoding")
DATA = (
    *("--label", "--ignore", "--categorical", "--objective", "--missing", "--date-order"),
    *("--encoding", "--model", "--validation", "--split-by-time", "--split-by-group"),
    *("--forecast", "--series", "--known", "--gaps"),
)
START = ("--keys", "--continue", "--device", "--dashboard", "--resume", "--resume-from", "--from")
MAX_NEW_TOKENS = ("--max-new-tokens", "--max-tokens")
LEARN = (
    *("--invite", "--listen", "--share-data", "--keep-samples", "--backup-on", "--no-encrypt"),
    *START,
    *("--ray-address", "--input", "--env", "--secret"),
    *("--epochs", "--agents", "--speeds", "--strategy", "--exact", "--name", "--seed"),
    "--memory",
)


def test_commands_and_their_options_are_frozen() -> None:
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    shown = {
        name: [
            option for p in command.params if not getattr(p, "hidden", False) for option in p.opts
        ]
        for name, command in commands.items()
        if not command.hidden
    }
    assert shown == {
        "init": ["paths", "--task", *DATA, "--kind", "--set", "--schema", "--json"],
        "evaluate": [
            *("run", "files", *MODEL, *BATCH),
            *("--label", "--task", "--episodes", "--render", "--seed"),
            *("--reward", "--tool", *MAX_NEW_TOKENS, "--loss", "--columns", "--ignore", "--out"),
            *("--runs", "--json"),
        ],
        "finetune": [
            *("model", "data", *LEARN, "--reward", "--reward-weight", "--teacher"),
            *("--teacher-bits", "--tool", "--call-timeout", "--call-threads"),
            *(
                "--group-size",
                *MAX_NEW_TOKENS,
                "--temperature",
                "--kl-penalty",
                "--skip-cut-off",
            ),
            *("--steps", "--lora", "--full", "--full-modules", "--batch", "--lr"),
            *(
                "--max-length",
                "--tokens",
                "--validation",
                "--encoding",
                "--columns",
                "--label",
                "--objective",
                "--keep",
                "--ignore",
            ),
            *("--template-option", "--system-prompt", "--system"),
            *("--stages", "--bits"),
            *("--guests", "--rounds", "--compare", "--trust-remote-code", "--dry-run"),
            *("--set", "--engine"),
            *("--runs", "--json", "--plain"),
        ],
        "schema": ["file", "--json"],
        "demo": ["what", "--dashboard", "--runs", "--json", "--plain"],
        "plot": ["names", "--out", "--metric", "--runs", "--json"],
        "track": ["run", "trackers", "--runs", "--json"],
        "examples": ["name", "--to", "--json"],
        "runs": ["--runs", "--json"],
        "train": [
            "paths",
            *DATA,
            *LEARN,
            *("--steps", "--batch", "--lr", "--dry-run", "--set", "--engine"),
            "--runs",
            "--json",
            "--plain",
        ],
        "predict": [
            "source",
            "files",
            *MODEL,
            *(*BATCH, "--out", "--id", "--outputs", "--probabilities", "--resume", "--max-errors"),
            *(*MAX_NEW_TOKENS, "--temperature", "--top-p", "--seed", "--schema"),
            *("--bits", "--memory", "--stages"),
            "--runs",
            "--json",
        ],
        "chat": [
            *("source", "message", "--image"),
            *(*MODEL, "--agents", "--memory", "--stages", "--bits", "--speculation", "--draft"),
            *("--context", "--system-prompt", "--system", "--temperature", *MAX_NEW_TOKENS),
            *("--seed", "--document"),
            *("--runs", "--json"),
        ],
        "export": ["source", "--to", *MODEL, "--out", "--runs", "--json", "--merge"],
        "serve": [
            *("source", *MODEL, "--agents", "--memory", "--stages", "--bits"),
            *("--speculation", "--draft", "--context"),
            *("--name", "--max-batch", "--max-body-mb", "--max-wait-s", "--replicas", "--runs"),
            *("--port", "--grpc-port", "--host", "--token-file", "--allow-origin"),
            *("--tls-cert", "--tls-key"),
            *("--invite", "--listen", "--keys", "--ship", "--engine", "--ray-address", "--wait"),
            *("--dashboard", "--json"),
        ],
        "plan": [
            "paths",
            "--cluster",
            "--set",
            *("--model", "--agents", "--memory", "--stages", "--bits", "--full", "--batch"),
            "--max-length",
            "--tokens",
            "--measure",
            "--serve",
            "--budget",
            "--epsilon",
            "--json",
        ],
        "deploy": [],
        "place": ["cluster", "--json"],
        "run": [
            *("words", *LEARN, "--ranks", "--script-mode", "--restore-from"),
            *("--alone", "--set", "--engine", "--runs", "--json", "--plain"),
        ],
        "simulate": [
            *("path", "--cluster", "--set", "--epochs", "--kill", "--failures", "--dashboard"),
            *("--runs", "--json", "--plain"),
        ],
        "join": [
            *("endpoint", "words", "--key", "--name", "--root", "--threads", "--allow", "--data"),
            *("--yes", "--wait", "--edge", "--runs", "--accept-code", "--device", "--memory"),
            *("--all-gpus", "--at", "--stay", "--yield-above", "--pause-when", "--only"),
        ],
        "pool": [
            "--listen",
            "--yield-above",
            "--engine",
            "--ray-address",
            "--dashboard",
            "--notify",
            "--json",
        ],
        "submit": [
            *("words", "--priority", "--min-devices", "--min-replicas", "--max-devices"),
            *("--max-replicas", "--on", "--sweep", "--trials", "--best", "--score-file", "--input"),
            *("--env", "--secret", "--remember", "--name", "--after", "--resumable"),
            *("--time-limit", "--json"),
        ],
        "privacy": ["data", "--runs", "--json"],
        "queue": ["--all", "--json"],
        "trials": ["name", "--json"],
        "wait": ["names", "--json"],
        "cancel": ["names", "--json"],
        "stop": ["names", "--runs", "--json"],
        "resume": ["names", "--dashboard", "--runs", "--json"],
        "priority": ["level", "names", "--json"],
        "pause": ["--for", "--end", "--json"],
        "pairings": ["--revoke", "--json"],
        "cache": ["--json"],
        "federate": [
            *("path", *START),
            *("--simulate", "--invite", "--set"),
            *("--runs", "--json", "--plain"),
        ],
        "up": [
            *("path", "args", "--set", *LEARN, "--ranks", "--script-mode", "--restore-from"),
            *("--wait", "--ship", "--key-minutes", "--engine"),
            *("--runs", "--json", "--plain"),
        ],
        "keys": ["folder", "--job", "--json"],
        "health": ["--max-silence-s", "--json"],
        "doctor": ["address", "--key", "--self-test", "--model", "--report", "--listen", "--json"],
        "explain": ["run", "--runs", "--json"],
        "graph": ["run", "--out", "--runs", "--json"],
        "audit": ["run", "--runs", "--json"],
        "dashboard": [
            *("names", "--host", "--port", "--token-file", "--tls-cert", "--tls-key"),
            *("--runs", "--json"),
        ],
        "top": ["run", "--once", "--runs", "--json"],
        "logs": ["run", "--agent", "--follow", "--runs", "--json"],
    }


class TestMain:
    def test_version(self) -> None:
        result = coterie("--version")
        assert (result.exit_code, result.stdout.split()[0]) == (0, "coterie")

    def test_help_lists_every_command_in_its_section(self) -> None:
        listed = re.findall(r"^([\w ]+):$|^ ([a-z]+) ", coterie("--help-all").stdout, re.M)
        sections = cli.COMMANDS_BY_SECTION.items()
        expected = [word for section, names in sections for word in (section, *names)]
        assert ["".join(each) for each in listed] == [*expected, "Options"]

    @pytest.mark.slow
    def test_help_and_explain_load_no_torch(self, tmp_path: Path) -> None:
        write_run(tmp_path / "runs" / "first", {"kind": "run"})
        program = (
            "import sys; from typer.testing import CliRunner; from coterie.cli import app\n"
            "print([CliRunner().invoke(app, words).exit_code for words in "
            "(['--help'], ['train', '--help'], ['explain', 'first'])], 'torch' in sys.modules)"
        )
        assert self.fresh(tmp_path, "-c", program).stdout == "[0, 0, 0] False\n"

    @pytest.mark.slow
    def test_the_module_is_the_command(self, tmp_path: Path) -> None:
        done = self.fresh(tmp_path, "-m", "coterie.cli", "explain", "no-such-run", "--json")
        assert done.returncode == 2
        assert done.stderr.startswith("coterie: ")
        assert "is neither a run folder" in done.stderr
        assert done.stderr.count("\n") == 1
        assert "no-such-run" in json.loads(done.stdout)["error"]

    @staticmethod
    def fresh(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "PYTHONPATH": str(ROOT / "src")}
        return subprocess.run(
            [sys.executable, *words],
            capture_output=True,
            text=True,
            check=False,
            cwd=folder,
            env=environment,
        )


class TestRefusals:
    @pytest.mark.parametrize("kind", ERRORS)
    def test_every_error_is_one_line_and_exit_code_2(
        self, kind: type[CoterieError], launch: FakeLaunch, path: Path
    ) -> None:
        launch.error, launch.events = kind("expected bread,\n  found a stone; bake\x1b[2J"), []
        result = coterie("train", path)
        assert result.exit_code == 2
        assert result.stderr == "coterie: expected bread, found a stone; bake [2J\n"
        assert result.stdout == ""

    def test_with_json_the_error_is_also_the_last_line(
        self, launch: FakeLaunch, path: Path
    ) -> None:
        launch.error = TrainingError("expected a finite loss, found nan; lower lr")
        result = coterie("train", path, "--json")
        assert result.exit_code == 2
        assert last_json(result) == {"error": "expected a finite loss, found nan; lower lr"}
        assert result.stderr.splitlines()[-1] == f"coterie: {launch.error}"

    def test_other_exceptions_are_not_hidden(self, launch: FakeLaunch, path: Path) -> None:
        launch.error = ZeroDivisionError("ours")
        assert coterie("train", path).exception is launch.error


class TestCluster:
    """Commands for described clusters."""

    JOB = EXAMPLES / "01_digits" / "job.yaml"
    HOME = EXAMPLES / "03_cluster" / "cluster.yaml"

    def test_plan_shows_the_strategy_and_the_gain_of_more_machines(self) -> None:
        result = coterie("plan", self.JOB, "--cluster", self.HOME)
        assert result.exit_code == 0
        for words in (
            "Chosen: ",
            "Until minutes: 2 min 00 s.",
            "One more laptop: ",
            "Bottleneck: ",
        ):
            assert words in result.stdout

    def test_plan_prints_json(self) -> None:
        reply = last_json(coterie("plan", self.JOB, "--cluster", self.HOME, "--json"))
        assert reply.keys() == {
            *("decision", "epoch_s", "until_s", "machines", "roads", "bottleneck"),
        }
        assert reply["until_s"] == {"accuracy": None, "minutes": 120.0}

    def test_plan_measures_only_on_request(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(plan_and_simulate, "measure", lambda job: JobStepCost(0.5, 0.25))
        reply = last_json(coterie("plan", self.JOB, "--cluster", self.HOME, "--measure", "--json"))
        believed = {d["name"]: d for d in reply["decision"]["world"]["devices"]}
        assert believed["laptop-1"]["overhead_s"] == 0.5

    def test_plan_warns_when_it_measures_on_a_busy_machine(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(plan_and_simulate, "measure", lambda job: JobStepCost(0.5, 0.25))
        monkeypatch.setattr(resources, "achieved_cores", lambda: 0.01)
        result = coterie("plan", self.JOB, "--cluster", self.HOME, "--measure")
        assert "steps are too slow: a short test obtained only 0.01" in result.stdout

    @pytest.mark.slow
    def test_plan_allocates_machines_to_several_jobs(self) -> None:
        shared = EXAMPLES / "07_two_jobs"
        words = ("plan", self.JOB, shared / "narrow.yaml", "--cluster", shared / "cluster.yaml")
        result = coterie(*words)
        assert result.exit_code == 0
        for expected in (
            "Machines: digits on ",
            "Decision 2: narrow on its machines.",
            "One more ",
        ):
            assert expected in result.stdout
        reply = last_json(coterie(*words, "--json"))
        assert reply.keys() == {"utility", "most", "tasks", "free", "rejected", "machines"}
        assert reply["tasks"]["digits"]["plan"]["decision"]["chosen"]["shares"].keys() == set(
            reply["tasks"]["digits"]["machines"]
        )

    def test_place_shows_which_machines_answer(self) -> None:
        path = EXAMPLES / "08_requests" / "cluster.yaml"
        result = coterie("place", path)
        assert (result.exit_code, result.stdout.startswith("Requests: 16 per second")) == (0, True)
        reply = last_json(coterie("place", path, "--json"))
        assert reply["places"].keys() == {"camera", "edge", "cloud"}
        assert reply["no_load_s"] < reply["expected_s"]
        refused = coterie("place", self.HOME)
        assert refused.exit_code == 2
        assert "The cluster file describes no requests" in refused.stderr

    @pytest.mark.parametrize("command", ["plan", "simulate"])
    def test_an_invalid_cluster_file_is_refused(self, command: str, tmp_path: Path) -> None:
        path = tmp_path / "cluster.yaml"
        path.write_text("machines: [{name: pc, speeed: 1}]")
        result = coterie(command, self.JOB, "--cluster", path)
        assert result.exit_code == 2
        assert "Did you mean 'speed'?" in result.stderr

    @pytest.mark.parametrize("code", [0, 1])
    def test_simulate_passes_on_kills_and_failures(
        self, code: int, runs: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        given: list[Any] = []

        def simulate(*arguments: Any) -> tuple[int, dict[str, Any]]:
            given.extend(arguments)
            arguments[3](WARNING)
            return code, {"samples_lost": 0}

        monkeypatch.setattr(plan_and_simulate, "simulate", simulate)
        words = [
            "--kill",
            "pi-2@20",
            "--failures",
            "--set",
            "until.minutes=3",
            "--runs",
            runs,
            "--json",
        ]
        result = coterie("simulate", self.JOB, "--cluster", self.HOME, *words)
        job, cluster, folder, _, kills, failure_rate_factor = given
        assert (result.exit_code, last_json(result)) == (code, {"samples_lost": 0})
        assert (job.until["minutes"], cluster.num_machines, folder) == (3.0, 7, runs)
        assert (kills, failure_rate_factor) == ((("pi-2", 20.0),), 1.0)
        assert "a full disk" in result.stderr


class TestScreen:
    def test_json_keeps_stdout_for_the_summary(self, launch: FakeLaunch, path: Path) -> None:
        result = coterie("train", path, "--runs", path.parent, "--json")
        assert result.stdout.count("\n") == 1
        assert last_json(result) == {"folder": str(path.parent / "first"), "seconds": 2.0}
        assert "a full disk" in result.stderr

    def test_plain_lines_go_to_stdout(self, launch: FakeLaunch, path: Path) -> None:
        result = coterie("train", path, "--plain")
        assert "a full disk" in result.stdout
        assert result.stderr == ""

    def test_closes_after_an_error(
        self, launch: FakeLaunch, path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        shown: list[object] = []
        fake = SimpleNamespace(show=shown.append, close=lambda: shown.append("closed"))
        monkeypatch.setattr(screen, "choose_screen", lambda console: fake)
        launch.error = TrainingError("expected members, found none; start one")
        coterie("train", path)
        assert shown == [WARNING, "closed"]

    def test_opens_with_the_first_event(
        self, launch: FakeLaunch, path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(screen, "choose_screen", lambda console: pytest.fail("opened"))
        launch.error, launch.events = JobError("expected bread, found a stone; bake"), []
        assert coterie("train", path).exit_code == 2


class TestTrain:
    def test_launches_the_job_of_the_file(self, launch: FakeLaunch, path: Path, runs: Path) -> None:
        result = coterie("train", path, "--set", "batch=32", "--set", "seed=7", "--runs", runs)
        assert result.exit_code == 0
        assert launch.job is not None
        assert (launch.job.name, launch.job.batch, launch.job.seed) == ("first", 32, 7)
        assert (launch.runs, launch.resume) == (runs, None)

    @pytest.mark.parametrize("command", ["train", "up"])
    def test_epochs_replaces_that_limit_and_keeps_the_others(
        self, command: str, launch: FakeLaunch, path: Path
    ) -> None:
        coterie(command, path, "--epochs", 7, "--set", "until.minutes=2")
        assert launch.job is not None
        assert launch.job.until == {"epochs": 7, "minutes": 2}
        assert coterie(command, path, "--epochs", 0).exit_code == 2

    @pytest.mark.parametrize("code", [0, 1, 130])
    def test_ends_as_the_run_ended(self, code: int, launch: FakeLaunch, path: Path) -> None:
        launch.exit_code = code
        assert coterie("train", path).exit_code == code
        assert coterie("train", path, "--json").exit_code == code

    def test_resumes_the_newest_run_by_number(
        self, launch: FakeLaunch, path: Path, runs: Path
    ) -> None:
        for name in ("first", "first-2", "first-10", "first-x", "first-2-3", "firsts-99", "second"):
            (runs / name).mkdir(parents=True)
        (runs / "first-11").touch()  # no folder, hence no run
        coterie("train", path, "--runs", runs, "--resume")
        assert launch.resume == runs / "first-10"

    def test_resumes_the_only_run(self, launch: FakeLaunch, path: Path, runs: Path) -> None:
        (runs / "first").mkdir(parents=True)
        coterie("train", path, "--runs", runs, "--resume")
        assert launch.resume == runs / "first"

    def test_resumes_from_the_folder_that_is_named(self, launch: FakeLaunch, path: Path) -> None:
        coterie("train", path, "--resume-from", "runs/first/checkpoints/step-20")
        assert launch.resume == Path("runs/first/checkpoints/step-20")

    @pytest.mark.parametrize(
        ("words", "message"),
        [
            (["--resume"], "no run named first in"),
            (["--resume"], "Omit --resume"),
            (["--resume", "--resume-from", "x"], "--resume cannot be combined with --resume-from"),
            (["--set", "bacth=3"], "Did you mean 'batch'?"),
        ],
    )
    def test_refuses_before_anything_is_launched(
        self, words: list[str], message: str, launch: FakeLaunch, path: Path, runs: Path
    ) -> None:
        result = coterie("train", path, "--runs", runs, *words)
        assert result.exit_code == 2
        assert message in result.stderr
        assert launch.job is None

    def test_refuses_a_file_that_is_not_there(self, launch: FakeLaunch, tmp_path: Path) -> None:
        result = coterie("train", tmp_path / "no.yaml", "--json")
        assert result.exit_code == 2
        assert "Cannot read the job file" in last_json(result)["error"]


class TestRun:
    @pytest.fixture
    def script(self, tmp_path: Path) -> Path:
        path = tmp_path / "my train.py"
        path.write_text("import coterie")
        return path

    def test_options_before_the_script_are_ours_and_those_behind_its_own(
        self, script: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        fake = FakeLaunch()
        monkeypatch.setattr("coterie.launch.start.choose_trainer.launch", fake)
        ours = ("--agents", 2, "--strategy", "diloco(8)", "--set", "agents.remote=1", "--json")
        result = coterie("run", *ours, "--runs", tmp_path, script, "--json", "--lr", 0.1, "x")
        assert (result.exit_code, last_json(result)["seconds"]) == (0, 2.0)
        assert fake.job is not None
        assert fake.job.script is not None
        assert fake.job.script.args == ["--json", "--lr", "0.1", "x"]
        assert (fake.job.name, fake.job.strategy) == ("my-train", "diloco(8)")
        assert (fake.job.agents.local, fake.job.agents.remote) == (2, 1)

    @pytest.mark.parametrize(
        ("words", "text"),
        [
            (("--set", "batch=4"), refusal("script/batch")),
            (("--set", "agents.spares=1"), refusal("script/agents.spares")),
            (("--set", "scheduler=m:f"), "do not support `scheduler`"),
            (("--set", "until.accuracy=1"), "Use one or more of epochs"),
        ],
    )
    def test_settings_that_belong_in_the_script_are_refused(
        self, script: Path, words: tuple[str, ...], text: str
    ) -> None:
        result = coterie("run", *words, script)
        assert result.exit_code == 2
        assert text in " ".join(result.stderr.split())

    @pytest.mark.parametrize(
        ("words", "origin"), [(("--resume",), "train"), (("--resume-from", "x"), "x")]
    )
    def test_resumes_the_newest_run_of_its_name_or_the_given_one(
        self,
        words: tuple[str, ...],
        origin: str,
        script: Path,
        runs: Path,
        monkeypatch: pytest.MonkeyPatch,
    ) -> None:
        (runs / "train").mkdir(parents=True)
        fake = FakeLaunch()
        monkeypatch.setattr("coterie.launch.start.choose_trainer.launch", fake)
        coterie("run", "--runs", runs, "--name", "train", *words, script)
        assert fake.resume in (runs / origin, Path(origin))

    def test_alone_runs_the_script_in_place_of_this_process(
        self, script: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        became: list[list[str]] = []
        monkeypatch.setattr("os.execve", lambda _, words, __: became.append(words) or sys.exit(3))
        result = coterie("run", "--alone", "--agents", 1, script, "--lr", 0.1)
        assert became[0] == [sys.executable, str(script), "--lr", "0.1"]
        assert result.exit_code == 3

    @pytest.mark.parametrize("words", [("--agents", 2), ("--resume",), ("--set", "seed=1")])
    def test_alone_refuses_options_for_agents(
        self, script: Path, words: tuple[object, ...]
    ) -> None:
        result = coterie("run", "--alone", *words, script)
        assert result.exit_code == 2
        assert f"cannot be combined with {words[0]}." in result.stderr

    def test_the_wrong_kind_of_file_is_refused_with_the_right_command(
        self, script: Path, path: Path
    ) -> None:
        assert coterie("run", path).stderr.endswith(f"Start it with: coterie train {path}\n")
        assert coterie("train", script).stderr.endswith(f"Start it with: coterie run {script}\n")

    def test_a_script_that_is_not_there_is_named(self, tmp_path: Path) -> None:
        result = coterie("run", tmp_path / "none.py")
        assert result.exit_code == 2
        assert "There is no script at" in result.stderr


class TestDemo:
    def test_the_name_of_the_demos_run_has_the_time(self, launch: FakeLaunch, runs: Path) -> None:
        result = coterie("demo", "--runs", runs, "--json")
        assert result.exit_code == 0
        assert launch.job is not None
        assert re.fullmatch(r"demo-\d{8}-\d{6}", launch.job.name)
        assert launch.job == demo.job(launch.job.name)
        assert (launch.runs, launch.resume) == (runs, None)
        assert last_json(result)["folder"] == str(runs / launch.job.name)

    def test_the_drill_names_an_agent_of_the_job(self) -> None:
        job = demo.job("demo-1")
        assert job.drill is not None
        assert job.drill.kill in [f"agent-{num}" for num in range(job.agents.num_requested or 0)]
        assert job.agents.speeds == [4, 3, 2]
        assert job.baselines == []

    def test_the_task_is_real(self) -> None:
        from coterie.tasks.building.kinds import from_spec

        job = demo.job("demo-1")
        task = from_spec(job.name, job.task, job.root)
        assert 0 <= task.score(task.build())["accuracy"] <= 1


class TestJoin:
    @pytest.fixture
    def calls(self, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
        calls: list[Any] = []

        def main(name: str, place: process.JoinSettings, threads: int, rest_s: Any) -> int:
            where = (place.endpoint, place.key, place.root, place.watch.pid)
            calls.append((name, *where, threads, rest_s(1.0)))
            return 3

        monkeypatch.setattr(process, "main", main)
        monkeypatch.setattr(
            process, "run_spare", lambda job, place, *_: calls.append((job, place.root))
        )
        monkeypatch.setattr(
            parent_process.ProcessWatchdog, "start", lambda watch: calls.append("tied")
        )
        monkeypatch.setattr(
            "coterie.launch.processes.joining_agent._join_in_workspace", lambda *_: None
        )
        monkeypatch.setattr(
            "coterie.launch.processes.joining_agent._check_access",
            lambda *where: calls.append(where[0]) or where[2],
        )
        monkeypatch.setattr("coterie.cluster.received.run_files.RunFiles", lambda *_: None)
        return calls

    def test_the_default_name_is_the_machines(self, calls: list[Any]) -> None:
        assert coterie("join", "10.0.0.1:7000", "--key", "join.key").exit_code == 3
        called = socket.gethostname()
        lived = (called, "10.0.0.1:7000", Path("join.key"), Path("."), 0, 0, 0.0)
        assert calls == ["10.0.0.1:7000", lived]  # first it knocks

    def test_the_parent_is_watched_first(self, calls: list[Any]) -> None:
        where = ("--key", "k", "--name", "pi", "--root", "code", "--threads", "2")
        coterie("join", "h:1", *where, "--beside", "7@0.25")
        assert calls == ["tied", ("pi", "h:1", Path("k"), Path("code"), 7, 2, 3.0)]

    @pytest.mark.parametrize(
        ("endpoint", "name", "reason"),
        [
            ("10.0.0.1", "pi", "is not HOST:PORT"),
            ("10.0.0.1:http", "pi", "is not HOST:PORT"),
            (":7000", "pi", "is not HOST:PORT"),
            ("::1:7000", "pi", "IPv6 address in brackets"),
            ("http://10.0.0.1:7000", "pi", "is a URL"),
            ("10.0.0.1:7000", "x" * 300, "at most 64"),
            ("10.0.0.1:7000", "pi\udcff", "with --name"),
            ("10.0.0.1:7000", "", "with --name"),
            ("10.0.0.1:7000", "hub", "with --name"),
        ],
    )
    def test_an_invalid_address_or_name_is_refused_at_once(
        self, endpoint: str, name: str, reason: str, calls: list[Any]
    ) -> None:
        result = coterie("join", endpoint, "--key", "k", "--name", name)
        assert (result.exit_code, calls) == (2, [])
        assert result.stderr.startswith("coterie: ")
        assert result.stderr.count("\n") == 1
        assert reason in result.stderr

    def test_the_machines_name_becomes_a_valid_one(
        self, calls: list[Any], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(socket, "gethostname", lambda: "Ann's laptop")
        coterie("join", "10.0.0.1:7000", "--key", "join.key")
        assert calls[-1][0] == "Ann-s-laptop"

    def test_a_spare_builds_its_job_and_waits(self, calls: list[Any]) -> None:
        coterie("stand-by", "job.yaml", "h:1", "--key", "k", "--root", "code", "--beside", "7")
        assert calls == ["tied", (Path("job.yaml"), Path("code"))]

    def test_refuses_an_invalid_duty_cycle(self, calls: list[Any]) -> None:
        result = coterie("join", "h:1", "--key", "k", "--beside", "0@0")
        assert result.exit_code == 2
        assert result.stderr.startswith("coterie: The fraction of time must be")
        assert calls == []


class TestKey:
    @pytest.fixture
    def place(self, monkeypatch: pytest.MonkeyPatch) -> list[process.JoinSettings]:
        places: list[process.JoinSettings] = []
        monkeypatch.setattr(process, "main", lambda name, place, *_: places.append(place) or 0)
        monkeypatch.setattr(
            "coterie.launch.processes.joining_agent._join_in_workspace", lambda *_: None
        )
        monkeypatch.setattr(
            "coterie.launch.processes.joining_agent._check_access", lambda *where: where[2]
        )
        monkeypatch.setattr("coterie.cluster.received.run_files.RunFiles", lambda *_: None)
        return places

    def test_is_a_file_or_its_text_or_read_from_the_terminal(
        self, place: list[process.JoinSettings]
    ) -> None:
        key = CoordinatorKeys.make().join_key
        coterie("join", "h:1", "--key", key.text(), "--accept-code")
        CliRunner().invoke(app, ["join", "h:1", "--key", "-"], input=f"{key.text()}\n")
        coterie("join", "h:1", "--key", "join.key")
        assert [each.key for each in place] == [key, key, Path("join.key")]
        assert [each.accepts_code for each in place] == [True, False, False]

    def test_only_agents_of_the_run_itself_may_call_any_module(
        self, place: list[process.JoinSettings], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(parent_process.ProcessWatchdog, "start", lambda watch: None)
        coterie("join", "h:1", "--key", "k")
        coterie("join", "h:1", "--key", "k", "--allow", "torchvision", "--allow", "timm")
        coterie("join", "h:1", "--key", "k", "--beside", "7@1")
        assert [each.allowed_modules for each in place] == [(), ("torchvision", "timm"), ("*",)]

    def test_an_invalid_key_is_refused_and_not_printed(
        self, place: list[process.JoinSettings]
    ) -> None:
        result = coterie("join", "h:1", "--key", "coterie:secret")
        assert (result.exit_code, place) == (2, [])
        assert "secret" not in result.output


class TestUp:
    def test_prints_the_command_by_which_others_join(
        self, launch: FakeLaunch, path: Path, tmp_path: Path
    ) -> None:
        key = CoordinatorKeys.make().join_key
        key.write(tmp_path / "join.key")
        run = {"kind": "run", "time_s": 1.0, "endpoint": "192.0.2.7:7000", "folder": str(tmp_path)}
        launch.events = [run]
        reply = coterie("up", path, "--wait", "2", "--listen", "192.0.2.7:7000", "--ship")
        assert reply.exit_code == 0
        line = next(line for line in reply.stdout.splitlines() if "coterie join" in line)
        words = shlex.split(line)
        assert words[:4] == ["coterie", "join", "192.0.2.7:7000", "--key"]
        assert (words[4], words[5:]) == (key.text(), ["--accept-code"])
        assert launch.job is not None
        agents = launch.job.agents
        assert (agents.remote, agents.ship, agents.join_timeout_s) == (2, True, 86_400)
        assert (launch.job.listen, launch.job.batch) == ("192.0.2.7:7000", 64)
        counted = coterie("up", path, "--json")
        assert "coterie join" in counted.stderr
        assert counted.stdout.count("\n") == 1

    @pytest.mark.parametrize("command", ["up", "run"])
    def test_a_script_is_run_with_others_too(
        self, command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        script = tmp_path / "train.py"
        script.write_text("import coterie")
        CoordinatorKeys.make().join_key.write(tmp_path / "join.key")
        run = {"kind": "run", "time_s": 1.0, "endpoint": "192.0.2.7:7000", "folder": str(tmp_path)}
        fake = FakeLaunch(events=[run])
        monkeypatch.setattr("coterie.launch.start.choose_trainer.launch", fake)
        options = ("--set", "agents.remote=1", "--set", "listen=192.0.2.7:7000")
        reply = coterie(command, *options, script, "--lr", 0.1)
        assert "  coterie join 192.0.2.7:7000 --key " in reply.stdout
        assert fake.job is not None
        assert fake.job.script is not None
        assert fake.job.script.args == ["--lr", "0.1"]
        assert fake.job.agents.remote == 1
        assert fake.job.agents.join_timeout_s == (86_400 if command == "up" else 300)

    @pytest.mark.parametrize("command", ["up", "run"])
    def test_epochs_after_a_script_belongs_to_the_script(
        self, command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        script, fake = tmp_path / "train.py", FakeLaunch()
        script.write_text("import coterie")
        monkeypatch.setattr("coterie.launch.start.choose_trainer.launch", fake)
        coterie(command, script, "--epochs", 5)
        assert (fake.job.script.args, fake.job.until) == (["--epochs", "5"], {})
        coterie(command, "--epochs", 5, script)
        assert (fake.job.script.args, fake.job.until) == ([], {"epochs": 5})

    @pytest.mark.parametrize("command", ["up", "run"])
    def test_unknown_options_before_the_script_are_refused(self, command: str) -> None:
        refused = coterie(command, "--agent", 4, "train.py")
        assert refused.exit_code == 2
        assert "No such option: --agent (did you mean --agents?)" in flat(refused)
        assert "runpy.run_module" in flat(coterie(command, "-m", "pkg.train", "--lr", 0.1))

    def test_starts_local_agents_and_resumes(
        self, launch: FakeLaunch, path: Path, runs: Path
    ) -> None:
        (runs / "first").mkdir(parents=True)
        coterie("up", path, "--agents", 3, "--resume", "--runs", runs)
        assert launch.job is not None
        assert (launch.job.agents.local, launch.resume) == (3, runs / "first")

    def test_a_job_file_takes_no_arguments(self, launch: FakeLaunch, path: Path) -> None:
        assert "takes no arguments, but got --lr 0.1" in coterie("up", path, "--lr", 0.1).stderr

    def test_the_jobs_settings_for_remote_agents_are_kept(
        self, launch: FakeLaunch, path: Path
    ) -> None:
        options = ("agents.remote=3", "agents.join_timeout_s=5", "listen=198.51.100.1:0")
        coterie("up", path, *(word for wish in options for word in ("--set", wish)))
        assert launch.job is not None
        assert (launch.job.agents.remote, launch.job.agents.join_timeout_s) == (3, 5)
        assert (launch.job.listen, launch.job.agents.ship) == ("198.51.100.1:0", False)

    def test_a_loopback_address_on_the_command_line_is_kept(self, launch, path, monkeypatch):
        monkeypatch.setattr(
            "coterie.machine.network.interfaces.own_addresses",
            lambda: [SimpleNamespace(host="192.0.2.7")],
        )
        coterie("up", path, "--set", "listen=127.0.0.1:7000")
        assert launch.job.listen == "127.0.0.1:7000"
        coterie("up", path, "--set", "listen=0.0.0.0:7000")
        assert launch.job.listen == "192.0.2.7:7000"

    def test_refuses_an_invalid_address(self, launch: FakeLaunch, path: Path) -> None:
        assert "listen" in coterie("up", path, "--listen", "nowhere").stderr
        assert launch.job is None


class TestDoctor:
    @pytest.mark.parametrize("healthy", [True, False])
    def test_the_exit_code_is_the_diagnosis(
        self, healthy: bool, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        diagnosis = SimpleNamespace(
            is_healthy=healthy,
            as_dict=lambda: {"healthy": healthy},
            lines=lambda: ["cores 2", "well"],
        )
        monkeypatch.setattr(doctor, "examine", lambda listen: diagnosis)
        reply, counted = coterie("doctor"), coterie("doctor", "--json")
        assert reply.exit_code == counted.exit_code == (0 if healthy else 1)
        assert reply.stdout == "cores 2\nwell\n"
        assert last_json(counted) == {"healthy": healthy}

    def test_a_real_diagnosis_is_json(self, monkeypatch: pytest.MonkeyPatch) -> None:
        examine = doctor.examine
        monkeypatch.setattr(doctor, "examine", lambda listen: examine(listen, spin_s=0.001))
        assert last_json(coterie("doctor", "--json"))["facts"]["listen"] == "127.0.0.1:0"

    def test_an_invalid_address_is_refused(self) -> None:
        result = coterie("doctor", "--listen", "nowhere", "--json")
        assert result.exit_code == 2
        assert "is not HOST:PORT" in last_json(result)["error"]


class TestExplain:
    def test_a_run_is_found_by_name_and_by_folder(self, runs: Path) -> None:
        write_run(runs / "first", DECISION)
        by_name = coterie("explain", "first", "--runs", runs)
        assert by_name.exit_code == 0
        assert by_name.stdout.startswith("The command took 1.0 s.")
        assert "\n\nDecision 1: first plan.\n" in by_name.stdout
        assert by_name.stdout == coterie("explain", runs / "first").stdout

    def test_as_json(self, runs: Path) -> None:
        write_run(runs / "first", DECISION)
        reply = last_json(coterie("explain", "first", "--runs", runs, "--json"))
        assert reply["folder"] == str(runs / "first")
        assert [d["cause"] for d in reply["decisions"]] == ["first plan"]

    def test_a_run_without_decisions_says_so(self, runs: Path) -> None:
        write_run(runs / "first")
        assert coterie("explain", "first", "--runs", runs).stdout.endswith("made a plan yet.\n")

    def test_refuses_an_unknown_run_and_lists_others(self, runs: Path) -> None:
        write_run(runs / "second")
        result = coterie("explain", "first", "--runs", runs)
        assert result.exit_code == 2
        assert "'first' is neither a run folder" in result.stderr
        assert "The newest runs there are second" in result.stderr


def learned(*leases: list[list[int]]) -> list[dict[str, Any]]:
    """A finished epoch of ten samples, learned by these members in turn."""
    rounds = [
        {"kind": "committed", "last_round": number, "data_epoch": 0, "leases": {"a": spans}}
        for number, spans in enumerate(leases, start=1)
    ]
    return [{"kind": "task", "num_train": 10}, *rounds, {"kind": "epoch", "data_epoch": 0}]


class TestAudit:
    def test_a_run_that_learned_each_sample_once_is_exact(self, runs: Path) -> None:
        write_run(runs / "first", *learned([[0, 6]], [[6, 10]]))
        result = coterie("audit", "first", "--runs", runs)
        assert result.exit_code == 0
        assert result.stdout == "Epoch 1: each of its 10 samples was learned exactly once.\n"

    def test_lost_and_repeated_samples_are_printed_and_set_the_exit_code(self, runs: Path) -> None:
        write_run(runs / "first", *learned([[0, 6]], [[4, 9]]))
        result = coterie("audit", "first", "--runs", runs)
        assert result.exit_code == 1
        assert result.stdout == (
            "Epoch 1: of its 10 samples 1 was never learned (position 9) "
            "and 2 more than once (4 to 5).\n"
        )
        reply = last_json(coterie("audit", "first", "--runs", runs, "--json"))
        assert (reply["exact"], reply["samples_lost"], reply["samples_repeated"]) == (
            False,
            1,
            2,
        )
        (epoch,) = reply["epochs"]
        assert (epoch["lost"], epoch["repeated"]) == ([[9, 10]], [[4, 6]])

    def test_a_run_without_a_finished_epoch_says_so(self, runs: Path) -> None:
        write_run(runs / "first")
        result = coterie("audit", "first", "--runs", runs)
        assert (result.exit_code, result.stdout) == (0, "This run has not finished an epoch yet.\n")

    @pytest.mark.parametrize(
        "event", [{"kind": "committed"}, {"kind": "committed", "data_epoch": 0, "leases": [1]}]
    )
    def test_refuses_a_damaged_log(self, event: dict[str, Any], runs: Path) -> None:
        write_run(runs / "first", event)
        result = coterie("audit", "first", "--runs", runs)
        assert result.exit_code == 2
        assert "Audit the log as Coterie wrote it" in result.stderr
        assert coterie("audit", "second", "--runs", runs).exit_code == 2


class TestInit:
    def test_writes_a_job_that_train_reads(self, launch: FakeLaunch, tmp_path: Path) -> None:
        path = tmp_path / "first.yaml"
        reply = coterie("init", path, "--task", "nets", "--set", "batch=7", "--schema", "s.json")
        assert (reply.exit_code, reply.stdout.count("\n")) == (0, 1)
        assert coterie("train", path).exit_code == 0
        assert launch.job is not None
        assert (launch.job.name, launch.job.batch) == ("first", 7)
        assert launch.job.task.train.call == "nets:train_set"

    def test_the_task_that_it_writes_is_found_and_kept(
        self, launch: FakeLaunch, tmp_path: Path
    ) -> None:
        reply = coterie("init", tmp_path / "job.yaml")
        assert f"and {tmp_path / 'my_task.py'} for your model" in reply.stdout
        assert coterie("train", tmp_path / "job.yaml").exit_code == 0
        assert launch.job is not None
        assert launch.job.task.scores == ("accuracy",)
        (tmp_path / "my_task.py").write_text("from nets import model\ntrain_set = dict\n")
        reply = coterie("init", tmp_path / "second.yaml", "--task", "my_task.py")
        assert "my_task still needs to define test_set." in reply.stdout
        assert (tmp_path / "my_task.py").read_text().startswith("from nets")

    def test_never_overwrites(self, path: Path) -> None:
        result = coterie("init", path, "--json")
        assert (result.exit_code, path.read_text()) == (2, JOB)
        assert "already exists" in last_json(result)["error"]


class TestExamplesCommand:
    def test_copies_one_and_never_overwrites(self, tmp_path: Path) -> None:
        assert "01_digits" in last_json(coterie("examples", "--json"))
        reply = coterie("examples", "digits", "--to", tmp_path)
        assert (reply.exit_code, (tmp_path / "01_digits" / "job.yaml").exists()) == (0, True)
        reply = coterie("examples", "01_digits", "--to", tmp_path)
        assert (reply.exit_code, "already exists" in reply.stderr) == (2, True)
        assert "Did you mean digits?" in coterie("examples", "digit").stderr

    def test_says_how_to_start_it_and_copies_what_that_needs(self, tmp_path: Path) -> None:
        reply = last_json(coterie("examples", "cluster", "--to", tmp_path, "--json"))
        _, job, _, cluster = shlex.split(reply["command"].partition(" ")[2])
        assert Path(job) == tmp_path / "01_digits" / "job.yaml"
        assert Path(job).exists()
        assert Path(cluster).exists()

    def test_every_example_says_how_to_start_it(self) -> None:
        for path in EXAMPLES.glob("[0-9]*"):
            assert examples._commands(path), path


class TestRuns:
    def test_lists_and_deletes(self, runs: Path, tmp_path: Path) -> None:
        ended = {"kind": "stopped", "reason": "enough", "ok": True}
        write_run(
            runs / "first", {"kind": "run"}, {"kind": "scores", "metrics": {"f1": 0.5}}, ended
        )
        write_run(runs / "second", {"kind": "run"})
        save(runs / "first", 20, {"model.safetensors": b"weights"}, {})
        (runs / "first" / "notes.txt").write_text("mine")
        (runs / "first" / "data").symlink_to(tmp_path)
        (runs / "link").symlink_to(runs / "second")
        listed = {
            run["name"]: run for run in last_json(coterie("runs", "--runs", runs, "--json"))["runs"]
        }
        assert (listed["first"]["state"], listed["first"]["scores"]) == ("done", {"f1": 0.5})
        assert listed["second"]["state"] == "cut short"
        assert "f1 0.5" in coterie("runs", "--runs", runs).stdout
        reply = coterie("runs", "rm", "first", "link", "--runs", runs)
        assert "except for your own files: data, notes.txt." in reply.stdout
        assert {path.name for path in (runs / "first").iterdir()} == {"data", "notes.txt"}
        assert [path.name for path in sorted(runs.iterdir())] == ["first", "second"]

    def test_keeps_a_run_that_is_in_use(self, runs: Path) -> None:
        write_run(runs / "first", {"kind": "run"})
        with exclusive_use(runs / "first"):
            reply = coterie("runs", "rm", "first", "--runs", runs)
        assert (reply.exit_code, "in use by process" in reply.stderr) == (2, True)
        assert (runs / "first" / "events.jsonl").exists()


class TestSchema:
    @pytest.mark.parametrize(("words", "key"), [([], "batch"), (["cluster"], "machines")])
    def test_prints_json_on_many_lines_or_on_one(self, words: list[str], key: str) -> None:
        reply, short = coterie("schema", *words), coterie("schema", *words, "--json")
        assert key in json.loads(reply.stdout)["properties"]
        assert json.loads(reply.stdout) == last_json(short)
        assert short.stdout.count("\n") == 1


class TestTop:
    def test_prints_the_newest_run_once_without_a_terminal(self, runs: Path) -> None:
        write_run(runs / "first", {"kind": "run", "name": "first"}, DECISION)
        reply = coterie("top", "--runs", runs)
        assert (reply.exit_code, "first" in reply.stdout) == (0, True)
        assert reply.stdout == coterie("top", runs / "first", "--once").stdout
        assert last_json(coterie("top", "first", "--runs", runs, "--json"))["name"] == "first"

    def test_refuses_without_a_run(self, runs: Path) -> None:
        result = coterie("top", "--runs", runs)
        assert (result.exit_code, "There are no runs in" in result.stderr) == (2, True)


class TestLogs:
    def test_prints_and_follows_events_and_output(self, runs: Path) -> None:
        write_run(runs / "first", WARNING, {"kind": "stopped", "reason": "steps reached"})
        (runs / "first" / "pi.log").write_text("it rains\n")
        reply = coterie("logs", "first", "--runs", runs)
        assert reply.stdout.splitlines() == [
            "    0.0 s  warning     a full disk",
            "    0.0 s  stopped     steps reached",
            "pi: it rains",
        ]
        assert coterie("logs", "first", "--runs", runs, "--follow").stdout == reply.stdout
        logged = last_json(coterie("logs", "first", "--runs", runs, "--agent", "pi", "--json"))
        assert (logged["events"], logged["said"]) == (
            [],
            [{"who": "pi", "text": "it rains"}],
        )

    def test_refuses_invalid_options(self, runs: Path) -> None:
        write_run(runs / "first", WARNING)
        for words in (["--agent", "bob"], ["--follow", "--json"]):
            assert coterie("logs", "first", "--runs", runs, *words).exit_code == 2


class TestCompletion:
    def test_offers_runs_by_name(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        for name in ("first", "first-2", "second"):
            write_run(tmp_path / "runs" / name)
        monkeypatch.chdir(tmp_path)
        asked = {"_COTERIE_COMPLETE": "complete_bash", "COMP_WORDS": "coterie explain fi"}
        reply = CliRunner().invoke(app, [], prog_name="coterie", env={**asked, "COMP_CWORD": "2"})
        assert sorted(reply.stdout.split()) == ["first", "first-2"]


class TestExamples:
    def test_are_short(self) -> None:
        files = [p for p in EXAMPLES.rglob("*") if p.suffix in (".py", ".yaml")]
        names = {"job.yaml", "digits_task.py", "02_python.py", "kinds.yaml", "04_own_loop.py"}
        names |= {"cluster.yaml", "narrow.yaml", "06_multitask.py"}
        assert names <= {p.name for p in files}
        assert [p.name for p in files if p.read_text().count("\n") > 100] == []

    def test_the_job_s_task_is_real(self, launch: FakeLaunch) -> None:
        from coterie.tasks.building.kinds import from_spec

        assert coterie("train", EXAMPLES / "01_digits" / "job.yaml").exit_code == 0
        assert launch.job is not None
        task = from_spec(launch.job.name, launch.job.task, launch.job.root)
        assert launch.job.until.keys() & task.score(task.build()).keys() == {"accuracy"}

    def test_the_clusters_example_starts_near_its_limit(self, launch: FakeLaunch) -> None:
        from coterie.tasks.building.kinds import from_spec

        assert coterie("train", EXAMPLES / "05_unsupervised" / "kinds.yaml").exit_code == 0
        assert launch.job is not None
        task = from_spec(launch.job.name, launch.job.task, launch.job.root)
        assert 0.3 < task.score(task.build())["ami"] < launch.job.until["ami"]


STILL_ASKING = """
import atexit, sys, threading
import torch.distributed as dist
from coterie.cli import main

store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

def ask():
    while True:
        store.check(["x"])

for _ in range(4):
    threading.Thread(target=ask, daemon=True).start()
atexit.register(print, "tidied")
sys.argv = ["coterie", *sys.argv[1:]]
main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("words", "code"), [(["--version"], 0), (["explain", "nowhere"], 2)])
def test_a_command_ends_normally_although_threads_wait_for_a_store(
    words: list[str], code: int
) -> None:
    """They would abort the process if they returned from C++ while Python shuts down."""
    done = subprocess.run(
        [sys.executable, "-c", STILL_ASKING, *words], capture_output=True, text=True, check=False
    )
    assert done.returncode == code, done.stderr
    assert done.stdout.splitlines()[-1] == "tidied"


@pytest.mark.parametrize(("load", "expected"), [(1e3, "PASSIVE"), (0.0, None)])
def test_threads_spin_only_where_nobody_else_wants_the_cores(
    monkeypatch: pytest.MonkeyPatch, load: float, expected: str | None
) -> None:
    environment: dict[str, str] = {}
    monkeypatch.setattr(os, "environ", environment)
    monkeypatch.setattr(os, "getloadavg", lambda: (load, 0.0, 0.0))
    cli._let_threads_sleep_if_busy()
    assert environment.get("OMP_WAIT_POLICY") == expected
