"""A job's text stays text in the command of `--notify` under cmd.exe. Run `nox -s wine`."""

import json

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NOTIFY = """
import json
from pathlib import Path
from coterie.pool.notify import notify
from coterie.pool.queue import Queue, Submission

queue = Queue(Path("pool"))
job = Submission(words=["train"], folder=str(Path.cwd()), run_folder="runs/a&md started (1)")
for end_id, (command, reason) in enumerate(json.loads(Path("ends.json").read_bytes())):
    with queue.connect() as connection:
        row = [end_id, 7, job.model_dump_json(), "failed", reason]
        connection.execute("INSERT INTO ends VALUES (?, ?, ?, ?, ?)", row)
    print(notify(queue, end_id, command), end="")
"""
REASONS = {
    "a & md started": "a + md started",
    'a" & md started & "b': "a' + md started + 'b",
    "a\r\nmd started": "a  md started",
    "a | md started > started": "a / md started ] started",
    "a) & (md started": "a] + [md started",
    "50% of %PAYLOAD% !PAYLOAD!": "50 percent of  percentPAYLOAD percent .PAYLOAD.",
}
COMMANDS = {
    "echo %COTERIE_JOB_REASON%>>told": "{}",
    'echo "%coterie_job_reason%">>told': '"{}"',
    "call echo %COTERIE_JOB_REASON%>>told": "{}",
    "tell.bat": "{}",
}


def test_a_jobs_text_starts_no_command(other, monkeypatch):
    monkeypatch.setenv("PAYLOAD", "& md started")
    (other.folder / "tell.bat").write_text("@echo %COTERIE_JOB_REASON%>>told\r\n")
    ends = [(command, reason) for command in COMMANDS for reason in REASONS]
    expected = [line.format(text) for line in COMMANDS.values() for text in REASONS.values()]
    for name in ("%COTERIE_JOB_NAME%", '"%COTERIE_JOB_NAME%"'):
        ends.append((f"echo %COTERIE_JOB_ID% {name} %COTERIE_JOB_STATE%!>>told", ""))
        expected.append('7 "a&md started (1)" failed!')
    (other.folder / "ends.json").write_text(json.dumps(ends))
    done = other.finish(other.python("-c", NOTIFY))
    assert not [*other.folder.glob("started*")]
    assert (done.code, done.out) == (0, ""), done.err
    assert (other.folder / "told").read_text().splitlines() == expected
