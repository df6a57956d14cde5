"""A script's main process moves only if its files and its state can follow."""

import shutil
from dataclasses import replace
from queue import SimpleQueue

import pytest
import torch

from coterie.cluster.transport.control.messages import MovePrepared, PrepareMove
from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.files.write_watcher import WriteWatcher
from coterie.scripts.user_loop.move_obstacles import (
    LoopStatus,
    hand_over,
)
from tests.support.plain_loops import prepared
from tests.support.script_threads import STOP, ThreadAgent, group, offer, run_agents, steps


def watch(folder):
    folder.mkdir()
    return WriteWatcher(WrittenFiles(folder, folder / ".coterie/run"))


def write(watcher, name, text="x"):
    (path := watcher.files.project / name).parent.mkdir(exist_ok=True)
    with watcher.writing(path):
        path.write_text(text)


def ask(watcher, task="check", goes_home=False, state=(), output_folder=None, **fields):
    order = PrepareMove(group_version=1, task=task, goes_home=goes_home, **fields)
    return hand_over(watcher, order, LoopStatus(1, "", dict(state), output_folder))


@pytest.mark.parametrize(
    ("name", "obstacle"),
    [
        ("out/best.pt", ""),
        (".cache/x", ""),
        ("../.cache/x", ""),
        ("../measurements/x", ""),
        ("../best.pt", "no files are sent"),
        (".out/best.pt", "no files are sent"),
        ("earlier.pt", "existed before this run"),
    ],
)
def test_files_that_could_not_come_back_keep_it_at_home(tmp_path, monkeypatch, name, obstacle):
    monkeypatch.setenv("COTERIE_MEASUREMENTS", str(tmp_path / "measurements"))
    watcher = watch(tmp_path / "desk")
    (tmp_path / "desk/earlier.pt").write_text("old")
    write(watcher, name)
    found = ask(watcher).obstacle
    assert obstacle in found if obstacle else not found
    assert not ask(watcher, goes_home=True).obstacle


@pytest.mark.parametrize("name", [".", "out", ".cache/out", "../.cache/out", "../tmp1"])
def test_a_framework_s_output_folder_is_never_taken_for_a_cache(tmp_path, name):
    watcher = watch(tmp_path / "desk")
    folder = watcher.files.project / name
    obstacle = ask(watcher, output_folder=folder).obstacle
    assert ("no files are sent" in obstacle) == (name not in (".", "out"))
    assert not ask(watcher, goes_home=True, output_folder=folder).obstacle


def test_an_output_folder_with_files_of_an_earlier_run_is_an_obstacle(tmp_path):
    watcher = watch(tmp_path / "desk")
    write(watcher, "out/new.pt")
    watcher.touched[str(watcher.files.project / "out")] = False
    assert not ask(watcher).obstacle
    (tmp_path / "desk/out/old.pt").touch()
    assert "out existed before" in ask(watcher).obstacle


def test_a_log_that_another_machine_could_not_continue_is_an_obstacle(tmp_path):
    watcher = watch(tmp_path / "desk")
    with watcher.writing(tmp_path / "desk/log.txt"):
        (tmp_path / "desk/log.txt").write_text("1")
        assert "keeps log.txt open" in ask(watcher).obstacle
    watcher.add_log("log.txt")
    assert not ask(watcher).obstacle
    records = watcher.files.records
    records.put(replace(records.get("log.txt"), written_ns=0))
    assert "every agent appends to log.txt" in ask(watcher).obstacle


def test_the_successor_needs_the_same_content_in_every_file(tmp_path):
    desk, laptop = watch(tmp_path / "desk"), watch(tmp_path / "laptop")
    for name in "abc":
        write(desk, name)
    write(laptop, "a")
    write(laptop, "b", "y")
    reply = ask(laptop, "receive", sent=ask(desk, "send"))
    assert reply.obstacle.endswith("has not stored b, c")


def test_the_successor_needs_the_state_that_only_the_main_process_has_updated(tmp_path):
    desk, laptop = watch(tmp_path / "desk"), watch(tmp_path / "laptop")
    state = {"best": 0.9, "average": torch.ones(2), "history": [1]}
    sent = ask(desk, "send", state=state)
    assert not ask(laptop, "receive", state=state, sent=sent).obstacle
    reply = ask(laptop, "receive", state={"average": torch.zeros(2), "history": [1]}, sent=sent)
    assert reply.obstacle.endswith("another value of `average`, `best`")


@pytest.mark.parametrize("stores_role", [False, True])
def test_a_set_up_for_the_first_agent_is_an_obstacle(stores_role):
    def train(me):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = torch.utils.data.DataLoader(torch.ones(8, 1), 2)
        model, optimizer, loader = me.prepare(model, optimizer, loader)
        me.print("Printing is harmless.")
        is_first = stores_role and me.is_first
        for _ in me.epochs(2):
            for inputs in loader:
                model(inputs).mean().backward()
                optimizer.step()
                best = 0.5 if is_first else 1.0
        return best

    check = PrepareMove(group_version=1, task="check", goes_home=False)
    orders = [group(1, "a"), *steps(1, 0, 4, {"a": 2}), offer(1, 1), check, STOP]
    agent = ThreadAgent("a", orders, {}, train, {}, {})
    agent.run()
    assert agent.error is None
    (reply,) = (each for each in agent.sent if isinstance(each, MovePrepared))
    assert ("me.is_first" in reply.obstacle) == stores_role


@pytest.mark.parametrize("is_everywhere", [True, False])
def test_a_successor_needs_the_variables_of_the_main_process(is_everywhere):
    def train(me):
        model, optimizer, loader = prepared(me)
        history, lowest = [], 9.0
        for _ in me.epochs(4):
            found.put(me.state.changed_values())
            for x, _ in loader:
                model(x).mean().backward()
                optimizer.step()
            history.append(model.bias.item())
            if me.is_first or is_everywhere:
                lowest = min(lowest, history[-1])

    found = SimpleQueue()
    orders = [group(1, "ab"), *steps(1, 0, 8, {"a": 5, "b": 3}), STOP]
    run_agents(train, {"a": orders, "b": orders})
    *_, one, other = (found.get() for _ in range(4))
    assert one["history"] == other["history"]
    assert (one.get("lowest") == other.get("lowest")) == is_everywhere


def test_a_file_that_was_just_copied_with_its_time_is_not_open(tmp_path):
    watcher = watch(tmp_path / "desk")
    with watcher.install():
        shutil.copy2(__file__, tmp_path / "desk/last.ckpt")
    assert not ask(watcher).obstacle
