"""A script that returns to a running group leaves the main process's files alone."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROLOGUE = """
import os, shutil, sys
from pathlib import Path
from coterie.scripts.files.agent_folder import AgentFolder
end_set_up = AgentFolder(Path("runs/a/.incoming").absolute(), None).watch_script(bool, False, "a")
"""
STEP = '{"seq": 0, "time_s": 1.0, "kind": "progress"}\n'
FIRST = "os.mkdir('out'), Path('out/best').write_text('4'), Path('out/log').write_text('4')"
RETURNING = """
os.system("echo 6 > out/new; mv out/new out/best")  # as the main process does meanwhile
shutil.rmtree("out"), os.mkdir("out")
log = open("out/log", "w")
log.write("header")
print(end_set_up())
log.write("5"), log.close()
"""


@pytest.mark.processes
@pytest.mark.skipif(sys.platform == "win32", reason="It uses the shell.")
def test_the_set_up_of_a_returning_script_changes_no_file(tmp_path):
    (tmp_path / "runs/a").mkdir(parents=True)
    (tmp_path / "runs/a/.in-use").touch()
    for code in (FIRST, RETURNING):
        if code is RETURNING:
            (tmp_path / "runs/a/events.jsonl").write_text(STEP)
        command = [sys.executable, "-c", PROLOGUE + code]
        output = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert output == "[]\n"
    assert [(tmp_path / "out" / name).read_text() for name in ("best", "log")] == ["6\n", "45"]
