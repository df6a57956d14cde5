"""A real pool that has only its own machine."""

import json

import pytest

from coterie.data.samples.split_record import SPLIT_FILE, SplitRecord


@pytest.mark.processes
@pytest.mark.smoke
def test_a_queued_job_runs_its_submitted_code_and_ends_without_the_pool(desk, monkeypatch):
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    assert desk.run("submit", "train", desk.job(agents=None, until={"epochs": 8})).code == 0
    (desk.folder / "shop.py").write_text("raise SystemExit")
    pool = desk.start("pool", "--json", "--listen", "127.0.0.1:0")
    assert json.loads(pool.stdout.readline())["endpoint"].startswith("127.0.0.1:")
    desk.await_event(lambda event: event["kind"] == "agent")
    pool.kill()
    assert desk.run("wait", "--json", "small").answer["jobs"][0]["state"] == "done"
    assert desk.run("audit", "small").code == 0
    assert not desk.await_empty()


@pytest.mark.processes
@pytest.mark.slow
def test_a_queued_job_scores_no_row_that_its_parent_has_trained_on(desk, monkeypatch):
    def write(numbers):
        rows = (f"{n * 0.37 % 1:.4f},{n * 0.61 % 1:.4f},{n % 2}" for n in numbers)
        (desk.folder / "t.csv").write_text("\n".join(["a,b,y", *rows]))

    def train(name, *options):
        words = "train", "t.csv", "--label=y", "--epochs=1", f"--name={name}", *options
        assert desk.run("submit", *words).code == desk.run("wait", name).code == 0
        return SplitRecord.read(desk.runs / name / SPLIT_FILE)

    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    desk.start("pool", "--json", "--listen", "127.0.0.1:0").stdout.readline()
    write(range(60))
    first = train("first")
    assert (len(first.trained), len(first.held)) == (48, 12)
    write(range(80))
    second = train("second", "--from=first")
    assert {*first.trained} < {*second.trained}
    assert len(second.held) > len(first.held)
