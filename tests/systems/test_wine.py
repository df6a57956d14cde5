"""The commands of the README work with Windows' own Python and wheels. Run `nox -s wine`."""

from __future__ import annotations

import ast
import csv
import datetime
import json
import shlex
import signal
import subprocess
from pathlib import Path

import pytest

from coterie.runs.log.audit import audit
from tests.support import interrupted_runs, process_checks
from tests.support.other_desk import OtherDesk
from tests.support.readme_steps import (
    CHINESE,
    INVITE,
    ask_server,
    await_text,
    join_by_code,
    write_language_model,
)
from tests.support.source_tree import MODULES, dotted, nodes, tree

pytestmark = [pytest.mark.processes, pytest.mark.slow]

KILL = """
import _winapi, psutil, sys
processes = psutil.process_iter(["cmdline"])
pid = next(each.pid for each in processes if {"-m", sys.argv[1]} <= {*(each.info["cmdline"] or ())})
_winapi.TerminateProcess(_winapi.OpenProcess(1, False, pid), 1)
"""
DDP_SCRIPT = """
import os, shop, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(shop.net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
data = shop.samples()
loader = torch.utils.data.DataLoader(data, 32, sampler=torch.utils.data.DistributedSampler(data))
for epoch in range(3):
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    print("轮次", epoch)
    while epoch == 1 and not os.path.exists("killed"):
        time.sleep(0.1)
"""


class WineDesk(OtherDesk):
    """Starts commands as users do, through coterie.exe and the launcher of its environment."""

    def start(self, *words):
        wine = Path(self.command[0]).with_name("wine")
        return self.launch(wine, r"C:\venv\Scripts\coterie.exe", *words)

    def press_ctrl_c(self, command):
        """Wine turns SIGINT into the console's event. A console's launchers would ignore it."""
        words = [*map(str, command.args[2:])]
        own = [each for each in self.processes() if set(words) <= set(each.cmdline())]
        max(own, key=lambda each: each.create_time()).send_signal(signal.SIGINT)

    def kill(self, module):
        """Kill a process that runs a module, as Task Manager does."""
        assert self.finish(self.python("-c", KILL, module)).code == 0

    def succeed(self, *words):
        done = self.run(*words)
        assert done.code == 0, done.out + done.err
        return done


@pytest.fixture
def windows(other):
    # Wine's server can spin on a socket that a killed process of an earlier test has left.
    subprocess.run([Path(other.command[0]).with_name("restart")], check=True)
    return WineDesk(other.folder, other.begun, other.command)


def test_processes_signals_and_locks_behave_as_elsewhere(windows):
    done = windows.finish(windows.python(process_checks.__file__, "check_all"))
    assert (done.code, done.out) == (0, "well 你好\n"), done.err


def test_a_daemon_without_its_variables_belongs_to_its_job(windows):
    done = windows.finish(windows.python(process_checks.__file__, "check_daemons"))
    assert done.code == 0, done.err


def test_windows_has_the_functions_that_are_used_outside_the_portable_layer(windows):
    names = {
        (node.value.id, node.attr)
        for path in MODULES
        if not dotted(path).startswith("coterie.machine.")
        for node in nodes(tree(path))
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)
        if node.value.id in ("errno", "mmap", "os", "select", "signal", "socket", "time")
    }
    names = [(module, name) for module, name in names if hasattr(__import__(module), name)]
    program = f"print([(m, n) for m, n in {names} if not hasattr(__import__(m), n)])"
    assert windows.finish(windows.python("-c", program)).out == "[]\n"


def test_a_run_survives_its_coordinator_is_saved_on_ctrl_c_and_resumes(windows):
    num_steps = interrupted_runs.kill_and_interrupt(
        windows,
        kill=lambda _: windows.kill("coterie.launch.processes.coordinator_process"),
        press_ctrl_c=windows.press_ctrl_c,
    )
    interrupted_runs.resume(windows, num_steps + 10)


def test_the_demo_kills_an_agent_and_goes_on(windows):
    done = windows.succeed("demo", "--json")
    events = windows.events(next(windows.runs.iterdir()).name)
    assert any(event["kind"] == "fault" for event in events)
    assert done.answer["metrics"]["accuracy"] > 0.9
    assert audit(events).is_exact


def test_a_new_job_is_trained_and_shown_in_the_dashboard(windows):
    windows.succeed("init")
    windows.succeed("train", "job.yaml", "--set", "until.steps=5")
    assert 'run="job"' in ask_server(windows, ["dashboard"], "/metrics")


def test_a_table_is_trained_and_served(windows):
    rows = [f"{n},{'北京' if n % 2 else '上海'},{'高' if n % 2 else '低'}" for n in range(200)]
    (windows.folder / "people.csv").write_text("\n".join(["age,city,income", *rows]), "utf-8")
    windows.succeed("train", "people.csv", "--label", "income")
    body = {"instances": [{"age": 3, "city": "北京"}]}
    response = ask_server(windows, ["serve", "people"], "/v1/models/people:predict", body)
    assert json.loads(response)["predictions"][0]["prediction"] == "高"


def test_the_self_test_writes_its_report(windows):
    windows.succeed("doctor", "--self-test", "--report", "report.md")
    assert "Windows" in (windows.folder / "report.md").read_text("utf-8")


def test_a_forecast_is_that_of_linux(desk, windows):
    days = [datetime.date(2024, 1, 1) + datetime.timedelta(n) for n in range(300)]
    rows = [f"{day},{100 + n / 10 + 20 * (day.weekday() > 4)}" for n, day in enumerate(days)]
    (desk.folder / "sales.csv").write_text("\n".join(["date,sales", *rows]))
    train = "train", "sales.csv", "--label", "sales", "--forecast", 28
    forecasts = {}
    for name, machine in {"linux": desk, "windows": windows}.items():
        assert machine.run(*train, "--name", name).code == 0
        assert machine.run("predict", name, "--out", f"{name}.csv").code == 0
        with (desk.folder / f"{name}.csv").open() as file:
            forecasts[name] = {date: float(value) for date, value in [*csv.reader(file)][1:]}
    assert len(forecasts["linux"]) == 28
    assert forecasts["windows"] == pytest.approx(forecasts["linux"], rel=1e-3)


@pytest.mark.parametrize("option", ["", "--agents=2", "--invite"])
def test_the_entities_of_a_text_are_those_of_linux(desk, windows, option):
    from tests.libraries.tiny_models import bert, save_with_words

    labels = {"id2label": dict(enumerate(["O", "B-人", "B-LOC"]))}
    save_with_words(bert("BertForTokenClassification", **labels), desk.folder / "ner")
    lines = [f"w{n} 你好 w{n + 1} w{n + 2}" for n in range(3, 23)]
    (desk.folder / "news.txt").write_text("\n".join(lines), "utf-8", newline="\r\n")
    predict = "predict", "ner", "news.txt", "--outputs", "entities"
    if option == "--invite":
        run = windows.start(*predict, option, "--agents=0", "--listen=127.0.0.1:0", "--out=out.csv")
        joined = desk.start(*shlex.split(await_text(run.stderr, r"(?<=coterie )join .*")))
        assert (windows.finish(run).code, desk.finish(joined).code) == (0, 0)
        table = (desk.folder / "out.csv").read_text("utf-8-sig")
    else:
        table = windows.succeed(*predict, *option.split()).out
    found, expected = entities_in(table), entities_in(desk.run(*predict).out)
    assert len(found) == len(lines)
    assert any(expected)
    assert found == [[pytest.approx(each, abs=1e-5) for each in row] for row in expected]
    assert not windows.await_empty()


def entities_in(table):
    return [json.loads(row["entities"]) for row in csv.DictReader(table.splitlines())]


def test_a_fine_tuned_model_chats_in_chinese_through_pipes_and_is_served(windows):
    write_language_model(windows.folder)
    options = "--name", "support", "--steps", 60, "--lr", 0.01
    windows.succeed("finetune", "model", "chats.jsonl", *options)
    chat = windows.start("chat", "support", "--temperature", 0, "--max-tokens", 1)
    chat.stdin.write(f"7 {CHINESE}\n/clear\n7 再见\n")
    done = windows.finish(chat)
    assert done.out.split() == [CHINESE, "再见"], done.err
    messages = [{"role": "user", "content": f"7 {CHINESE}"}]
    body = {"messages": messages, "temperature": 0, "max_tokens": 1}
    response = ask_server(windows, ["serve", "support"], "/v1/chat/completions", body)
    assert json.loads(response)["choices"][0]["message"]["content"].strip() == CHINESE


def test_a_model_is_trained_with_a_reward(windows):
    write_language_model(windows.folder)
    options = "--reward", "number", "--steps", 2, "--max-new-tokens", 4, "--json"
    assert windows.succeed("finetune", "model", "problems.jsonl", *options).answer["steps"] == 2
    assert not windows.await_empty()


def test_a_script_invites_a_machine_and_survives_a_killed_rank(windows):
    (windows.folder / "train.py").write_text(DDP_SCRIPT, "utf-8")
    run = windows.start("run", *INVITE, "train.py")
    joined = join_by_code(windows, windows, run, "train")
    windows.await_event(lambda event: "轮次 1" in event.get("text", ""), "train")
    windows.kill("coterie.scripts.ranks")
    (windows.folder / "killed").touch()
    done = windows.finish(run)
    assert (done.code, done.answer["steps"]) == (0, 24), done.err
    assert "killed by signal 9" in json.dumps(windows.events("train"))
    assert windows.finish(joined).code == 0


def test_windows_trains_in_a_run_on_linux_without_regrouping(desk, windows):
    task = {"model": "shop:net", "train": "shop:samples", "test": "shop:samples"}
    optimizer = {"call": "torch.optim:AdamW"}
    desk.job(
        task=task, optimizer=optimizer, agents={"local": 1, "use_all": True}, until={"steps": 600}
    )
    run = desk.start("train", "job.yaml", *INVITE)
    joined = join_by_code(windows, desk, run, "small")
    assert (desk.finish(run).code, windows.finish(joined).code) == (0, 0)
    rounds = [event for event in desk.events() if event["kind"] == "committed"]
    assert all("other" in event["leases"] for event in rounds)
    assert len({event["term"] for event in rounds}) == 1
    assert not any(event["kind"] == "disagreement" for event in desk.events())
    assert audit(desk.events()).is_exact


def test_a_model_is_split_between_windows_and_linux(desk, windows):
    write_language_model(desk.folder)
    options = "--name", "split", "--stages", 2, "--agents", 1, "--steps", 20, "--lr", 0.01
    run = windows.start("finetune", "model", "chats.jsonl", *options, *INVITE)
    joined = join_by_code(desk, windows, run, "split")
    done = windows.finish(run)
    assert (done.code, done.answer["steps"]) == (0, 20), done.err
    assert desk.finish(joined).code == 0
    losses = [e["loss"] for e in desk.events("split") if e["kind"] == "progress" and e["loss"]]
    assert losses[-1] < losses[0]
