"""Bad input, full disks and damaged files: each is reported, and no checkpoint is lost."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey

pytestmark = pytest.mark.processes

BROKEN = """
import torch
from torch import nn
from torch.utils.data import TensorDataset

import shop


def raising():
    raise RuntimeError("the labels are missing")


def frozen():
    return shop.net().requires_grad_(False)


def bare():
    return nn.Flatten()


def regression(predictions, targets):
    return nn.functional.mse_loss(predictions, targets.float()[:, None, None])


class Poisoned(shop.FromDisk):
    fetched = 0

    def __getitems__(self, indices):
        Poisoned.fetched += len(indices)
        rows = super().__getitems__(indices)
        return [(x * float("nan"), y) for x, y in rows] if Poisoned.fetched > 6000 else rows


def poisoned():
    return shop.samples(512, Poisoned)


class Unlabelled(shop.FromDisk):
    def __getitems__(self, indices):
        if 300 in indices:
            raise KeyError("no label")
        return super().__getitems__(indices)


def unlabelled():
    return shop.samples(512, Unlabelled)
"""


def with_task(**parts: object) -> dict[str, Any]:
    from_shop = {"model": "shop:net", "train": "shop:from_disk", "test": "shop:samples"}
    return {"task": {**from_shop, **parts}}


# What is wrong, and what the message must say: what was found, and what to do.
EITHER_WAY: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "no such module": (with_task(model="shap:net"), ("module shap", "Check its spelling")),
    "a module that raises": (
        with_task(model="broken_on_import:net"),
        ("ZeroDivisionError", "Fix it"),
    ),
    "a factory that raises": (
        with_task(train="broken:raising"),
        ("the labels are missing", "Fix it"),
    ),
    "a model without parameters": (
        with_task(model="broken:bare"),
        ("no trainable parameters", "Flatten"),
    ),
    "a frozen model": (with_task(model="broken:frozen"), ("no trainable parameters", "Unfreeze")),
    "a loss that fails on the shapes": (
        with_task(loss="torch.nn:NLLLoss", model={"call": "shop:net", "with": {"width": 0.5}}),
        ("shop:net", "float", "Fix it"),
    ),
    "a loss of other shapes": (
        with_task(loss="torch.nn:BCELoss"),
        ("first 2 samples", "Check the model"),
    ),
    "an optimizer that is given nonsense": (
        {"optimizer": {"call": "torch.optim:SGD", "with": {"lrr": 0.1}}},
        ("'lrr'", "with"),
    ),
}
# Where a line of the user's own code raises, the traceback follows, with this in it.
OWN_LINES = {
    "a module that raises": "1 / 0",
    "a factory that raises": "in raising",
    "a loss that fails on the shapes": "in net",
}
# Refused before anybody asks how many agents there are.
AT_ONCE: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "a mistyped key": ({"bach": 64, "batch": None}, ("key 'bach'", "Did you mean 'batch'?")),
    "an unknown strategy": (
        {"strategy": "all_reduce()"},
        ("'all_reduce()'", "Did you mean all-reduce?"),
    ),
    "a drill for an unknown agent": ({"drill": {"kill": "pi"}}, ("is pi", "agent-0, agent-1")),
}
CASES = {
    **{f"{what}, 2 agents, at once": (keys, texts) for what, (keys, texts) in AT_ONCE.items()},
    **{
        f"{what}, {agents} agents": ({**keys, "agents": agents}, texts)
        for what, (keys, texts) in EITHER_WAY.items()
        for agents in [2 if what in ("no such module", "a loss of other shapes") else 1]
    },
    "an agent that does not join": (
        {"agents": {"local": 0, "remote": 1, "join_timeout_s": 1}},
        ("Only 0 of 1 agents were ready within 1 s", "raise `agents.join_timeout_s`"),
    ),
}


@pytest.fixture(scope="module")
def refusals(shared_desk: Any) -> Iterator[dict[str, Future[Any]]]:
    """All cases at once, as most of the time is the start of Python."""
    (shared_desk.folder / "broken.py").write_text(BROKEN)
    (shared_desk.folder / "broken_on_import.py").write_text("1 / 0\nnet = None\n")

    def train(number: int, keys: dict[str, Any]) -> Any:
        path = shared_desk.job(f"job-{number}", **keys)
        return refused(shared_desk, path)

    with ThreadPoolExecutor(3) as crew:
        yield {
            what: crew.submit(train, number, keys)
            for number, (what, (keys, _)) in enumerate(CASES.items())
        }


def refused(desk: Any, *words: object) -> Any:
    return desk.run("train", *words, "--plain", "--runs", desk.runs)


def assert_refused(finished: Any, texts: tuple[str, ...], own_line: str = "") -> None:
    """One line says why; the traceback follows where a line of the user's own code raised."""
    message, *traceback = finished.err.strip().splitlines()
    assert finished.code == 2
    assert bool(traceback) == bool(own_line), finished.err
    assert own_line in finished.err
    assert message.startswith("coterie: ")
    assert [words for words in texts if words not in message] == [], message


@pytest.mark.slow
@pytest.mark.parametrize("what", CASES)
def test_bad_input_is_refused_with_one_line_of_ours(
    what: str, refusals: dict[str, Future[Any]]
) -> None:
    own_line = OWN_LINES.get(what.partition(", ")[0], "")
    assert_refused(refusals[what].result(), CASES[what][1], own_line)


@pytest.mark.slow
def test_a_refused_run_leaves_no_process_and_no_folder(
    refusals: dict[str, Future[Any]], shared_desk: Any
) -> None:
    for refusal in refusals.values():
        refusal.result()
    assert not shared_desk.processes()
    assert not list(shared_desk.runs.glob("small*"))


@pytest.mark.slow
def test_a_port_that_is_taken_is_named(desk: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        finished = refused(desk, desk.job(listen=f"127.0.0.1:{port}"))
    assert_refused(finished, (f"127.0.0.1:{port}", "in use", "--set listen="))
    assert not list(desk.runs.glob("*"))


@pytest.fixture(scope="module")
def run(shared_desk: Any) -> Path:
    keys = {"agents": 1, "until": {"steps": 100}, "checkpoint_every_s": 0.2, "name": "whole"}
    assert shared_desk.train(shared_desk.job("whole", strategy=None, **keys)).code == 0
    return Path(shared_desk.runs / "whole")


class TestCheckpoints:
    @pytest.mark.slow
    def test_a_damaged_one_is_refused_and_an_older_good_one_is_named(
        self, run: Path, shared_desk: Any
    ) -> None:
        before = (run / "job.yaml").read_text()
        newest, older = sorted(
            (run / "checkpoints").iterdir(), key=lambda p: int(p.name.split("-")[1]), reverse=True
        )[:2]
        weights = newest / "model.safetensors"
        whole = weights.read_bytes()
        weights.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
        finished = refused(shared_desk, shared_desk.job("again"), "--resume-from", newest)
        weights.write_bytes(whole)
        assert_refused(finished, (str(weights), "damaged", f"--resume-from {older}"))
        assert (run / "job.yaml").read_text() == before

    @pytest.mark.slow
    def test_a_run_resumes_from_the_one_before_a_damaged_one_with_a_warning(
        self, run: Path, shared_desk: Any
    ) -> None:
        begun = {}
        for agents in (1, 2):
            name = f"copy-{agents}"
            copy = shutil.copytree(run, shared_desk.runs / name)
            newest = copy / "checkpoints" / (copy / "latest").read_text().strip()
            (newest / "model.safetensors").unlink()
            all_agents = {"local": agents, "use_all": True}
            keys = {"strategy": None} if agents == 1 else {}  # one agent would warn about it
            job = shared_desk.job(name, name=name, agents=all_agents, until={"steps": 110}, **keys)
            words = ("--resume", "--json", "--runs", shared_desk.runs)
            begun[name] = shared_desk.start("train", job, *words)
        for name, process in begun.items():
            finished = shared_desk.finish(process)
            assert finished.code == 0, finished.err
            (warning,) = (e["text"] for e in shared_desk.events(name) if e["kind"] == "warning")
            assert "model.safetensors cannot be read" in warning
            assert "the newest good checkpoint" in warning
            assert f"warning: {warning}" in finished.err
            resumed = shared_desk.events(name)[-1]
            assert resumed["kind"] == "stopped"
            assert finished.answer["steps"] == 110

    @pytest.mark.slow
    def test_one_of_another_model_is_refused_and_its_run_is_not_changed(
        self, run: Path, shared_desk: Any
    ) -> None:
        before = (run / "job.yaml").read_text()
        wider = with_task(model={"call": "shop:net", "with": {"width": 16}})
        jobs = [shared_desk.job(f"wider-{n}", **wider, agents=n) for n in (1, 2)]
        words = ("--resume-from", run, "--plain", "--runs", shared_desk.runs)
        for job in jobs:  # one after the other, as a run folder takes one command at a time
            finished = shared_desk.finish(shared_desk.start("train", job, *words))
            assert_refused(finished, ("0.weight", "another model", "start a new run"))
        assert (run / "job.yaml").read_text() == before
        assert (run / "latest").exists()


@pytest.mark.slow
def test_a_non_finite_loss_ends_the_run_and_keeps_the_last_checkpoint(desk: Any) -> None:
    (desk.folder / "broken.py").write_text(BROKEN)
    keys = {"until": {"minutes": 5}, "checkpoint_every_s": 0.1}
    poisoned = with_task(train="broken:poisoned")
    jobs = {
        f"on-{n}": desk.job(f"on-{n}", name=f"on-{n}", agents=n, **keys, **poisoned) for n in (1, 2)
    }
    begun = {run: desk.start("train", jobs[run], "--json", "--runs", desk.runs) for run in jobs}
    for run, process in begun.items():
        finished = desk.finish(process)
        saved = [event["path"] for event in desk.events(run) if event["kind"] == "checkpoint"]
        assert finished.code == 1
        message = finished.err.splitlines()[-1]
        assert "The loss is nan" in message
        assert f"The last good checkpoint is {saved[-1]}" in message
        assert Path(saved[-1], "meta.json").exists()
        assert "Traceback" not in finished.err
    assert not desk.await_empty()


@pytest.mark.slow
def test_an_exception_that_repeats_ends_the_run_with_its_traceback(desk: Any) -> None:
    (desk.folder / "broken.py").write_text(BROKEN)
    keys = {"until": {"minutes": 5}, "agents": {"local": 2, "use_all": True}}
    job = desk.job(**keys, strategy="all-reduce", **with_task(train="broken:unlabelled"))
    finished = desk.run("train", job, "--json", "--runs", desk.runs)
    assert finished.code == 1
    message, *traceback = finished.err[finished.err.index("coterie: ") :].splitlines()
    assert "The last good checkpoint is" in message
    assert "agent-0 and agent-1: KeyError: 'no label'. Fix the error, then resume" in message
    assert any('raise KeyError("no label")' in line for line in traceback)
    assert traceback[-1] == "KeyError: 'no label'"
    assert "to resume: coterie train" in finished.err
    assert not desk.await_empty()


@pytest.fixture
def tiny_disk(tmp_path: Path) -> Iterator[Callable[[int], Path]]:
    if os.geteuid() or not shutil.which("mount"):
        pytest.skip("only root can mount a tmpfs")
    mounted: list[Path] = []

    def mount(num_bytes: int) -> Path:
        disk = tmp_path / "runs"
        disk.mkdir()
        words = ["mount", "-t", "tmpfs", "-o", f"size={num_bytes}", "tmpfs", str(disk)]
        made = subprocess.run(words, capture_output=True, text=True, check=False)
        if made.returncode:
            pytest.skip(f"no tmpfs can be mounted here: {made.stderr.strip()}")
        mounted.append(disk)
        return disk

    yield mount
    for disk in mounted:
        subprocess.run(["umount", "-l", str(disk)], check=True)


@pytest.mark.slow
def test_a_full_disk_is_reported_and_keeps_earlier_checkpoints(
    desk: Any, tiny_disk: Callable[[int], Path]
) -> None:
    disk = tiny_disk(6 << 20)  # for one checkpoint, and no second
    keys = {"agents": 2, "until": {"minutes": 5}, "checkpoint_every_s": 0.5}
    model = {"call": "shop:net", "with": {"width": 16_000}}  # 0.8 MB, and as much momentum
    process = desk.start(
        "train", desk.job(**keys, **with_task(model=model)), "--json", "--runs", disk
    )
    saved = desk.await_event(lambda event: event["kind"] == "checkpoint")
    found = desk.await_event(lambda event: "The last good one is" in event.get("text", ""))
    assert (found["kind"], "No space left" in found["text"]) == ("warning", True)
    process.terminate()
    finished = desk.finish(process)
    assert finished.code == 1
    assert "No space left" in finished.err.splitlines()[-1]
    assert "The last good checkpoint is" in finished.err.splitlines()[-1]
    assert "Traceback" not in finished.err
    assert Path(saved["path"]).parent.is_dir()
    assert not desk.await_empty()


def test_events_wait_in_memory_while_the_disk_is_full(
    desk: Any, tiny_disk: Callable[[int], Path]
) -> None:
    disk = tiny_disk(1 << 20)
    keys = {"agents": 1, "until": {"minutes": 5}, "checkpoint_every_s": 1e6}
    process = desk.start("train", desk.job(**keys), "--json", "--runs", disk)
    desk.await_event(lambda event: event["kind"] == "progress")
    filler = disk / "filler"
    with suppress(OSError), filler.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    warning = next(line for line in process.stderr if line.startswith("warning: "))
    assert "No space left on device" in warning
    assert "kept in memory" in warning
    known = desk.events()[-1]["seq"]
    time_s = time.time()
    filler.unlink()
    late = desk.await_event(lambda event: event["seq"] > known + 1)
    process.terminate()
    finished = desk.finish(process)
    assert finished.code == 130, finished.err
    found = desk.events()
    assert [event["seq"] for event in found] == list(range(len(found)))
    assert [event["time_s"] for event in found] == sorted(event["time_s"] for event in found)
    assert found[known + 1]["time_s"] < time_s  # its own, not that of its writing
    assert late["seq"] == known + 2
    assert found[-1]["kind"] == "stopped"
    assert "Traceback" not in finished.err


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


@pytest.mark.slow
def test_only_agents_with_the_key_are_admitted(desk: Any) -> None:
    endpoint = f"127.0.0.1:{free_port()}"
    job = desk.job(agents={"local": 1, "remote": 1}, listen=endpoint)
    waiting = desk.start("train", job, "--json", "--runs", desk.runs)
    desk.await_event(lambda event: event["kind"] == "run")
    key = desk.runs / "small" / "join.key"
    own = JoinKey.read(key)
    other = CoordinatorKeys.make().join_key
    other.write(desk.folder / "other.key")
    JoinKey(own.server_public, other.agent_secret).write(desk.folder / "forged.key")
    strangers = [
        desk.start("join", endpoint, "--key", path, "--name", "stranger")
        for path in ("other.key", "forged.key", "shop.py")
    ]
    refusals = [desk.finish(other_key) for other_key in strangers]
    for refusal, texts in zip(
        refusals,
        ("Another run or another program", "refused this agent's key", "not a valid join key"),
        strict=True,
    ):
        assert_refused(refusal, (texts, "join.key"))
    guest = desk.start("join", endpoint, "--key", key, "--name", "guest")
    finished = desk.finish(waiting)
    assert finished.code == 0, finished.err
    joined = desk.finish(guest)
    assert joined.code == 0
    assert joined.out.splitlines()[:2] == [
        f"joined the run at {endpoint} as guest",
        "small: trains shop:net on shop:from_disk, until steps 30",
    ]
    found = [event for event in desk.events() if event["kind"] == "agent"]
    assert {event["member"] for event in found} == {"agent-0", "guest"}
    first_term = next(event for event in desk.events() if event["kind"] == "term")
    assert first_term["members"] == ["agent-0", "guest"]
    assert not desk.await_empty()
