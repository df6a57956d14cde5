"""Submitting, searching and ranking sweeps, whose trials are imitated by their event logs."""

import json
import math
import re
import shlex
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

import coterie
from coterie.api import submit as api
from coterie.cli import app
from coterie.config.job import parse_job
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import script_job
from coterie.pool import job_process
from coterie.pool.queue import Queue
from coterie.pool.submission import Request
from coterie.pool.sweeps import results
from coterie.pool.sweeps.comparable import check_comparable, ranking_metric
from coterie.pool.sweeps.search import Sweeps
from coterie.pool.sweeps.space import Space, _script_args
from coterie.pool.sweeps.submission import submit_sweep
from coterie.runs.limits import Limits
from tests.support.dashboard import append, event
from tests.support.manual import EXAMPLES, ROOT

SEARCH = "submit --sweep lr=1e-4..1 --sweep batch=16,32 --trials {} train job.yaml"


@pytest.fixture(autouse=True)
def project(desk, monkeypatch):
    monkeypatch.chdir(desk.folder)
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    desk.job(agents=None, until={"epochs": 4})
    Path("train.py").write_text("")
    return desk


def command(line, code=0):
    name, *words = shlex.split(line)
    result = CliRunner().invoke(app, [name, "--json", *words])
    assert result.exit_code == code, result.output
    return json.loads(result.stdout.splitlines()[-1])


def jobs():
    return [parse_job(read_yaml(each.submission.job, "job")) for each in Queue().entries()]


def report(trial, *values, state="done"):
    entry = Queue().get(trial)
    scores = (event("scores", steps=n, metrics={"accuracy": v}) for n, v in enumerate(values, 1))
    append(entry.submission.run_path, *scores)
    Queue().update(trial, {}, state=state, started_s=1, ended_s=None if state == "running" else 2)


def advance(num_devices=1):
    """Let a pool that has just been started advance, and return the trials that could start."""
    queue = Queue()
    Sweeps(queue).advance(queue.active(), num_devices, 0.0)
    return [e for e in queue.active() if e.state == "queued" and not e.submission.is_unchosen]


def test_a_grid_has_all_combinations_on_one_device_each_and_one_copy_of_the_code():
    command("submit --sweep batch=16,32 --sweep lr=1e-3,0.1 train job.yaml")
    found = [(job.batch, job.optimizer.kwargs["lr"]) for job in jobs()]
    assert found == [(16, 0.001), (16, 0.1), (32, 0.001), (32, 0.1)]
    assert {each.submission.max_devices for each in Queue().entries()} == {1}
    assert {job.root for job in jobs()} == {str(p.resolve()) for p in Path("runs").glob("*.code*")}
    second = command("submit --sweep batch=8 train job.yaml --agents 2 --exact")
    assert [(each["sweep"], each["name"]) for each in second["jobs"]] == [
        ("small-sweep2", "small-sweep2-1")
    ]


def test_the_copy_has_the_code_of_every_trial():
    Path("nets").mkdir()
    Path("nets/wide.py").write_text("def net(): pass")
    command("submit --sweep task.model=shop:net,nets.wide:net train job.yaml")
    Path("nets/wide.py").write_text("")
    assert Path(jobs()[1].root, "nets/wide.py").read_text() == "def net(): pass"


def test_a_script_gets_its_own_options_as_they_were_written():
    command("submit --sweep lr=1e-3,007 --sweep size=大 run --set best=f1 train.py net.size={size}")
    assert [job.script.args for job in jobs()] == [
        ["net.size=大", "--lr=1e-3"],
        ["net.size=大", "--lr=007"],
    ]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--sweep batch=16,0 train job.yaml", "The trial batch=0"),
        ("--sweep task.model=shop:net,shop:nett train job.yaml", "Did you mean net"),
        ("--sweep batch=0..8 --trials 2 train job.yaml", "The trial batch=0"),
        (" ".join(f"--sweep k{n}=1,2" for n in range(60)) + " train job.yaml", "at most 256"),
        ("--sweep lr=0.1..1 train job.yaml", "Add --trials"),
        ("--sweep lr=1..0.1 --trials 2 train job.yaml", "rising range"),
        ("--sweep lr=0..1 --trials 3 train job.yaml", "only 2 combinations"),
        ("--sweep lr=1,2 run --set best=f1 train.py --out m-{lr}.pt", "Add --lr={lr}"),
        ("--sweep lr=1, train job.yaml", "cannot use"),
        ("--sweep lr=1 --sweep optimizer.with.lr=2 train job.yaml", "twice"),
        ("--trials 3 train job.yaml", "needs settings"),
        ("--sweep task.test.with.num=8,16 train job.yaml", "cannot vary"),
        ("--sweep lora=4,8 train job.yaml", "no LoRA adapter"),
        (
            "--sweep task.loss.with.label_smoothing=0,1 train job.yaml --set best=test_loss",
            "meaning",
        ),
        ("--sweep lr=1,2 train job.yaml --set 'until={minutes: 3}'", "epochs or steps"),
        ("--sweep lr=1,2 run --set best=f1 --agents 2 train.py", "--exact"),
        ("--sweep lr=1,2 --min-devices 2 train job.yaml", "--exact"),
        ("--sweep lr=1,2 train job.yaml --resume", "new runs"),
        ("--sweep lr=1,2 serve small", "new runs"),
        ("--sweep lr=1,2 run train.py", "--best"),
        ("--sweep lr=1,2 run --set best=drift train.py", "--best drift:min"),
        ("--sweep amp=true,false run --set best=f1 train.py --amp True", "write --amp={amp}"),
        ("--sweep lr=1,2 run --set best=f1 train.py --lr 3", "write --lr={lr}"),
    ],
)
def test_a_refused_sweep_leaves_nothing_behind(options, message):
    assert message in command(f"submit {options}", code=2)["error"]
    assert not Queue().entries()
    assert not Path("runs").exists()


def fine_tuning(**task):
    return parse_job(
        {
            "name": "chat",
            "task": {"kind": "language_model", "model": "base", "train": "a.jsonl", **task},
            "optimizer": "torch.optim:AdamW",
            "scheduler": {"call": "torch.optim.lr_scheduler:LinearLR", "with": {"total_iters": 39}},
            "batch": 8,
            "until": {"epochs": 3},
        }
    )


def test_the_schedule_of_a_fine_tuning_trial_ends_with_its_last_step():
    space = Space.parse(["batch=4,50", "lora=16"], None).model_copy(update={"num_train": 100})
    trials = [space.trial_job(fine_tuning(), each) for each in space.checked_settings()]
    assert [job.scheduler.kwargs["total_iters"] for job in trials] == [75, 6]
    assert trials[0].task.lora.rank == 16


@pytest.mark.parametrize("key", ["task.dpo.beta", "task.max_length", "task.model"])
def test_keys_that_change_the_loss_of_a_language_model_are_refused(key):
    job = fine_tuning(dpo={})
    with pytest.raises(coterie.JobError, match=key):
        check_comparable(job, Space.parse([f"{key}=1,2"], None), ranking_metric(job))


def test_only_finished_trials_with_a_finite_score_are_ranked():
    command("submit --sweep batch=1,2,3,4,5,6 train job.yaml")
    report(1, 0.5, 0.7, 0.6)
    report(2, 0.95, None)
    report(3, 0.8)
    report(4, 0.99, state="failed")
    command("cancel small-sweep-5")
    sweep = command("trials")
    assert [
        (t["rank"], t["settings"]["batch"], t["state"], t["score"]) for t in sweep["trials"]
    ] == [
        (1, "3", "done", 0.8),
        (2, "1", "done", 0.7),
        (None, "4", "failed", 0.99),
        (None, "2", "NaN", 0.95),
        (None, "5", "cancelled", None),
        (None, "6", "queued", None),
    ]
    assert sweep["best"] == str(Path.cwd() / "runs/small-sweep-3")
    assert "The best trial so far is" in CliRunner().invoke(app, ["trials", "small-sweep"]).output
    assert "such as small-sweep" in command("trials other", code=2)["error"]


def test_a_sweep_ends_when_its_script_turns_out_to_report_no_metric():
    command("submit --sweep lr=1,2,3 run --set best=f1 train.py")
    report(1, 0.5)
    report(2, state="running")
    Queue().job_folder(2).mkdir(parents=True)
    assert not advance()
    job_process.settle(Queue(), Queue().get(2))
    trials = command("trials")["trials"]
    assert [each["state"] for each in trials] == ["no score", "failed", "failed"]
    assert "no value of `f1`, but only of accuracy" in trials[1]["reason"]
    assert CliRunner().invoke(app, ["trials"]).output.count("only of accuracy") == 1


def test_seeds_reach_jobs_and_scripts_and_a_flag_is_present_or_absent():
    command("submit --sweep seed=1,2 train job.yaml")
    axes = "--sweep seed=7 --sweep amp=true,False --sweep ema=false --sweep tie=true"
    command(f"submit {axes} run --set best=f1 train.py --amp +ema={{ema}}")
    assert [job.seed for job in jobs()] == [1, 2, 7, 7]
    rest = ["+ema=false", "--seed=7", "--tie=true"]
    assert [job.script.args for job in jobs()[2:]] == [["--amp", *rest], rest]
    report(3, state="failed")
    assert "If --tie takes no value" in CliRunner().invoke(app, ["trials"]).output


def test_a_job_may_have_several_agents_and_a_time_limit_beside_another_limit():
    command("submit --sweep batch=8 train job.yaml --agents 2 --set until.minutes=2")
    submission = Queue().get(1).submission
    assert submission.max_devices == 1
    report(1, 0.5)
    reason = Limits({"minutes": 2}).reached({"minutes": 2.1})
    append(submission.run_path, event("stopped", reason=reason, ok=True))
    assert "reached its time limit" in CliRunner().invoke(app, ["trials"]).output


def test_the_sweep_of_the_readme_is_accepted():
    shutil.copytree(EXAMPLES / "01_digits", "examples/01_digits")
    (line,) = re.findall(r"^coterie (submit --sweep .*)", (ROOT / "README.md").read_text(), re.M)
    assert len(command(line)["jobs"]) == 3


def test_a_script_that_saves_its_own_weights_is_ranked_by_its_last_evaluation():
    command("submit --sweep lr=1,2 run --set best=accuracy train.py")
    report(1, 0.9, 0.5)
    report(2, 0.4, 0.6)
    assert [each["score"] for each in command("trials")["trials"]] == [0.6, 0.5]


def sweep_script(values="1,2,3", **options):
    job = script_job(Path("train.py"), [], {"best": {"metric": "val.loss", "mode": "min"}})
    request = Request(["run"], Path("runs"), **options)
    return Queue().add(submit_sweep(job, Space.parse([f"lr={values}"], None), request, ()), 0)


def write_score(trial, text, name="out/m.json"):
    (path := trial.submission.files_path / name).parent.mkdir(parents=True)
    path.write_text(text)


def test_a_score_file_ranks_the_trials_and_decides_whose_files_the_project_gets():
    trials = sweep_script("1,2,3,4,5", score_file="*/m.json")
    are_best = []
    for trial, loss in zip(trials, ["NaN", 2, 3, 1, 1], strict=True):
        write_score(trial, f'{{"val": {{"loss": {loss}}}}}')
        report(trial.id, state="running")
        are_best.append(results.is_best_so_far(Queue(), Queue().get(trial.id)))
        report(trial.id)
        assert len(advance()) == 5 - trial.id
    assert are_best == [False, True, False, True, False]
    assert [each["id"] for each in command("trials")["trials"]] == [4, 5, 2, 3, 1]
    assert "train-sweep-4.files" in CliRunner().invoke(app, ["trials"]).output


@pytest.mark.parametrize(
    ("texts", "message"),
    [
        ([], "wrote no file */m.json"),
        (['{"val": {"loss": [3, 2], "ok": true}, "f1": "0.5"}'], "val.loss.0, val.loss.-1, f1."),
        (["{}", "{}"], "2 files"),
        (["{}\n{}"], "line 2"),
        (['{"val.loss": 1, "val": {"loss": 2}}'], "several values"),
    ],
)
def test_a_sweep_ends_when_its_score_file_gives_no_score(texts, message):
    first, _ = sweep_script("1,2", score_file="*/m.json")
    for number, text in enumerate(texts):
        write_score(first, text, f"{number}/m.json")
    report(1)
    assert not advance()
    assert message in Queue().get(2).reason


@pytest.mark.parametrize("options", [{"is_command": True}, {"score_file": "../m.json"}])
def test_a_command_needs_a_score_file_and_that_file_must_be_in_the_project(options):
    with pytest.raises(JobError, match="--score-file"):
        sweep_script(**options)


@pytest.mark.slow
def test_a_search_survives_restarts_and_closes_in_on_the_best_value():
    command(SEARCH.format(16))
    errors = []
    while ready := advance():
        (trial,) = ready
        assert advance()[0].submission == trial.submission
        rate = parse_job(read_yaml(trial.submission.job, "job")).optimizer.kwargs["lr"]
        assert rate == float(trial.submission.settings["lr"])
        errors.append(abs(math.log10(rate) + 3))
        report(trial.id, 1 - errors[-1])
    assert len({str(each.submission.settings) for each in Queue().entries()}) == len(errors) == 16
    assert sum(errors[8:]) / 8 < 1.25  # which is the mean error of random choices


def test_a_search_among_few_values_repeats_none():
    command("submit --sweep batch=1..3 --sweep lr=1,2 --trials 6 train job.yaml")
    assert len({str(each.submission.settings) for each in advance(num_devices=9)}) == 6


def test_a_poor_trial_is_stopped_early_and_that_is_no_failure():
    command(SEARCH.format(5))
    assert len(advance(num_devices=5)) == 5
    for trial in (1, 2, 3):
        report(trial, 0.5, 0.6 + trial / 100, 0.7, 0.8)
    report(4, 0.1, 0.3, state="running")
    report(5, 0.1, 0.65, state="running")
    for trial in (4, 5):
        Queue().job_folder(trial).mkdir(parents=True)
    advance()
    assert [each.id for each in Queue().entries() if each.is_cancelled] == [4]
    job_process.settle(Queue(), Queue().get(4))
    report(5, 0.1, 0.65, 0.9)
    assert [each["state"] for each in command("wait small-sweep")["jobs"]][3] == "stopped early"


def test_commands_and_python_reach_the_trials_that_are_not_chosen_yet(monkeypatch):
    def submit_here(words):
        rows = command(shlex.join(["submit", *words]))["jobs"]
        return [api.QueuedJob(each["id"], Path(each["folder"])) for each in rows]

    monkeypatch.setattr(api, "_submit", submit_here)
    sweep = coterie.submit("train", "job.yaml", sweep={"lr": "1e-4..1", "batch": [8, 16]}, trials=3)
    report(advance()[0].id, 0.5)
    assert not sweep.wait(timeout_s=0)
    command("priority high small-sweep")
    assert [each.priority for each in advance()] == [1]
    command("cancel small-sweep")
    assert not advance()
    assert [each["state"] for each in sweep.ranking()] == ["done", "cancelled", "cancelled"]
    assert sweep.best == sweep.trials[0].folder


@pytest.mark.parametrize("fixed", [["--lr", "0.5"], ["--lr=0.5"]])
def test_a_mark_in_a_file_name_does_not_hide_that_the_option_is_fixed(fixed):
    marked = [each.replace("0.5", "{lr}") for each in fixed]
    assert _script_args([*marked, "{lr}.pt"], {"lr": "0.5"}) == [*fixed, "0.5.pt"]
    with pytest.raises(JobError, match="The sweep sets --lr"):
        _script_args([*fixed, "{lr}.pt"], {"lr": "0.1"})
