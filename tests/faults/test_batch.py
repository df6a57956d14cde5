"""A batch job on other machines gives each row once, whatever happens to them."""

import json
import signal

import pytest

from tests.support import batch_jobs as jobs
from tests.support.batch_jobs import PREDICT, computed, expected, read_rows
from tests.support.paused_pool import PausedPool, until
from tests.support.private_network import CODE, private_network

pytestmark = pytest.mark.processes
WORDS = [*PREDICT.split(), "--out", "out.jsonl"]
SLOW = {"COTERIE_TEST_ROW_S": "0.01"}


@pytest.fixture
def hosts(tmp_path):
    with private_network(tmp_path, "desk", "laptop") as both:
        jobs.write_project(both[0].folder, 2000)
        yield both


@pytest.mark.smoke
def test_an_empty_machine_finishes_the_job_of_a_killed_writer(hosts):
    desk, laptop = hosts
    desk.env |= SLOW
    first = desk.start(*WORDS, "--agents", 1)
    until(lambda: len(computed(desk.folder)) > 200 or first.process.poll())
    first.process.send_signal(signal.SIGKILL)
    first.wait()
    second = desk.start(*WORDS, "--resume", "--invite", "--agents", 0)
    laptop.run("join", second.await_output(CODE)[1], "--accept-code")
    assert second.wait() == 0, second.output
    assert "Resuming with" in second.output
    assert read_rows(desk.folder / "out.jsonl") == expected(2000)


@pytest.mark.slow
def test_a_row_that_kills_its_process_is_named(desk):
    jobs.write_project(desk.folder, 100, {40: jobs.FATAL})
    finished = desk.finish(desk.start(*WORDS, "--agents", 1, "--max-errors", 1))
    assert finished.code == 0, finished.err
    assert [row["id"] for row in read_rows(desk.folder / "out.jsonl") if row["error"]] == ["行40"]


@pytest.mark.slow
def test_a_queued_job_moves_to_another_machine_with_its_submitted_code(hosts):
    desk, laptop = hosts
    site = PausedPool(desk, laptop)
    desk.run("submit", *WORDS)
    (desk.folder / "batch_net.py").write_text("raise SystemExit")
    site.join(**SLOW)
    until(lambda: "%" in desk.run("queue").replace(" 0%", "") or not site.queue.active())
    laptop.run("pause")
    desk.run("pause", "--end")
    desk.run("wait", 1)
    assert read_rows(desk.folder / "out.jsonl") == expected(2000)


@pytest.mark.slow
def test_queued_commands_wait_for_their_model_and_give_the_direct_results(hosts):
    desk, laptop = hosts
    rows = (f"{n},{'ab'[n % 2]},{'high' if n > 90 else 'low'}" for n in range(200))
    (desk.folder / "people.csv").write_text("\n".join(["age,job,income", *rows]))
    site = PausedPool(desk, laptop)
    desk.run("submit", "train", "people.csv", "--label", "income", "--epochs", 1)
    desk.run("submit", "predict", "people", "people.csv", "--out", "queued.jsonl")
    desk.run("submit", "evaluate", "people", "people.csv")
    desk.run("submit", "export", "people", "--to", "safetensors")
    site.join()
    desk.run("wait", 1, 2, 3)
    desk.run("pause", "--end")
    desk.run("wait", 4)
    assert (desk.folder / "people.safetensors").exists()
    desk.run("predict", "people", "people.csv", "--out", "direct.jsonl")
    there, here = (read_rows(desk.folder / f"{name}.jsonl") for name in ("queued", "direct"))
    assert [row["output"] for row in there] == [pytest.approx(r["output"], abs=1e-5) for r in here]
    direct = json.loads(desk.run("evaluate", "people", "people.csv", "--json").splitlines()[-1])
    queued = json.loads((desk.folder / "runs/evaluate-people/scores.json").read_text())
    assert (queued["accuracy"], queued["classes"]) == (direct["accuracy"], direct["classes"])
