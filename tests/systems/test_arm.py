"""The commands of the README work with the wheels for 64-bit ARM. Run `nox -s arm`."""

from __future__ import annotations

import json
import signal

import pytest

from coterie.runs.log.audit import audit
from tests.support import patience
from tests.support.desk import Desk
from tests.support.llm.hub_weights import hub as hub
from tests.support.readme_steps import (
    CHINESE,
    INVITE,
    ask_server,
    join_by_code,
    write_language_model,
)

pytestmark = [pytest.mark.processes, pytest.mark.slow]

DDP_SCRIPT = """
import platform, shop, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(shop.net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
data = shop.samples()
loader = torch.utils.data.DataLoader(data, 32, sampler=torch.utils.data.DistributedSampler(data))
for inputs, targets in loader:
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(inputs), targets).backward()
    optimizer.step()
torch.save(model.module.state_dict(), f"{FOLDER}/{platform.machine()}.pt")
"""


class ArmDesk(Desk):
    """Runs commands under the emulator."""

    def press_ctrl_c(self, command):
        command.send_signal(signal.SIGINT)

    def succeed(self, *words):
        done = self.run(*words)
        assert done.code == 0, done.out + done.err
        return done


@pytest.fixture
def arm(other, monkeypatch):
    monkeypatch.setattr(patience, "MAX_CPU_S", 4 * patience.MAX_CPU_S)
    monkeypatch.delenv("COTERIE_KERNEL", raising=False)  # ARM's own kernels are under test.
    # A fork can deadlock in the emulator's own allocator (QEMU issue 285).
    monkeypatch.setenv("G_SLICE", "always-malloc")
    desk = ArmDesk(other.folder, other.begun)
    desk.python = other.python
    return desk


@pytest.fixture
def model(hub, desk, monkeypatch):
    """The name of a tiny language model, which commands find through HF_ENDPOINT."""
    write_language_model(desk.folder)
    (desk.folder / "model").rename(desk.folder / "base")
    chats = (json.dumps({"question": str(n), "answer": CHINESE}) for n in range(58))
    (desk.folder / "chats.jsonl").write_text("\n".join(chats))
    monkeypatch.chdir(desk.folder)
    monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
    monkeypatch.setenv("HF_HOME", str(desk.folder / "cache"))
    monkeypatch.setenv("HF_ASSETS_CACHE", str(desk.folder / "cache/assets"))
    for name in ("HF_HUB_OFFLINE", "HF_HUB_CACHE", "HF_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    return "org/base"


def test_a_new_job_is_trained_served_and_shown_in_the_dashboard(arm):
    arm.succeed("init")
    arm.succeed("train", "job.yaml", "--set", "until.steps=5")
    assert 'run="job"' in ask_server(arm, ["dashboard"], "/metrics")
    assert "inputs" in ask_server(arm, ["serve", "job"], "/v2/models/job")


def test_a_table_that_was_trained_on_arm_predicts_on_x86(arm, desk):
    rows = [f"{n},{'北京' if n % 2 else '上海'},{'高' if n % 2 else '低'}" for n in range(200)]
    (arm.folder / "people.csv").write_text("\n".join(["age,city,income", *rows]), "utf-8")
    arm.succeed("train", "people.csv", "--label", "income")
    done = desk.run("evaluate", "people", "people.csv", "--json")
    assert done.answer["accuracy"] == 1, done.err


def test_a_fine_tuned_model_chats_and_is_served_in_8_bits(arm, model):
    arm.succeed("finetune", model, "chats.jsonl", "--name", "support", "--steps", 20, "--lr", 0.01)
    chat = arm.start("chat", "support", "--temperature", 0, "--max-tokens", 1)
    chat.stdin.write("7\n")
    done = arm.finish(chat)
    assert done.out.split() == [CHINESE], done.err
    body = {"messages": [{"role": "user", "content": "7"}], "temperature": 0, "max_tokens": 1}
    response = ask_server(arm, ["serve", "support", "--bits", 8], "/v1/chat/completions", body)
    assert json.loads(response)["choices"][0]["message"]["content"].strip() == CHINESE


def test_a_model_is_trained_with_a_reward(arm, model):
    options = "--reward", "number", "--steps", 2, "--max-new-tokens", 4, "--json"
    assert arm.succeed("finetune", model, "problems.jsonl", *options).answer["steps"] == 2
    assert not arm.await_empty()


def test_a_script_on_arm_invites_x86(arm, desk):
    torch = pytest.importorskip("torch")
    (arm.folder / "train.py").write_text(f"FOLDER = {str(arm.folder)!r}\n{DDP_SCRIPT}", "utf-8")
    run = arm.start("run", *INVITE, "train.py")
    joined = join_by_code(desk, arm, run, "train")
    done = arm.finish(run)
    assert (done.code, done.answer["steps"]) == (0, 8), done.err
    assert desk.finish(joined).code == 0
    torch.testing.assert_close(*(torch.load(arm.folder / f"{m}.pt") for m in ("aarch64", "x86_64")))


def test_arm_trains_in_a_run_on_x86_without_regrouping(arm, desk):
    task = {"model": "shop:net", "train": "shop:samples", "test": "shop:samples"}
    optimizer = {"call": "torch.optim:AdamW"}
    agents = {"local": 1, "use_all": True}
    desk.job(task=task, optimizer=optimizer, agents=agents, until={"steps": 600})
    run = desk.start("train", "job.yaml", *INVITE)
    joined = join_by_code(arm, desk, run, "small")
    assert (desk.finish(run).code, arm.finish(joined).code) == (0, 0)
    rounds = [event for event in desk.events() if event["kind"] == "committed"]
    assert all("other" in event["leases"] for event in rounds)
    assert len({event["term"] for event in rounds}) == 1
    assert not any(event["kind"] == "disagreement" for event in desk.events())
    assert audit(desk.events()).is_exact


def test_a_model_is_split_between_x86_and_arm(arm, desk, model):
    options = "--name", "split", "--stages", 2, "--agents", 1, "--steps", 20, "--lr", 0.01
    run = desk.start("finetune", model, "chats.jsonl", *options, *INVITE)
    joined = join_by_code(arm, desk, run, "split")
    done = desk.finish(run)
    assert (done.code, done.answer["steps"]) == (0, 20), done.err
    assert arm.finish(joined).code == 0
    losses = [event["loss"] for event in desk.events("split") if event["kind"] == "progress"]
    assert losses[-1] < losses[1] / 2
