"""A queued job's coordinator is a copy of the job's process, and behaves like a new one."""

import json
import subprocess
import sys

import pytest

pytestmark = [
    pytest.mark.processes,
    pytest.mark.cold,
    pytest.mark.skipif(sys.platform != "linux", reason="Only Linux forks."),
]

JOB_PROCESS = """
import json, os, sys
from coterie.launch.processes import coordinator_process
from coterie.launch.start.forked_coordinator import fork_coordinator, take_forked_coordinator
from coterie.machine.processes.fork_safety import stop_thread_pools

def describe():
    print(json.dumps([os.getcwd(), sys.argv[1:], os.environ["LATER"]]), file=sys.stderr)
    sys.exit(3)

coordinator_process.run_as_process = describe
stop_thread_pools()
fork_coordinator()
os.environ["LATER"] = "set"
copy = take_forked_coordinator()
copy.begin([sys.argv[1], "run", "7"], [])
described = json.loads(copy.process.stderr.read())
exit_code = copy.process.wait()

fork_coordinator()
os.environ["PYTHONPATH"] = "other"
print(json.dumps([described, exit_code, take_forked_coordinator()]))
"""


def test_the_copy_follows_its_parent_unless_the_import_path_has_changed(tmp_path):
    command = [sys.executable, "-c", JOB_PROCESS, str(tmp_path)]
    output = subprocess.check_output(command, timeout=120)
    assert json.loads(output) == [[str(tmp_path), ["run", "7"], "set"], 3, None]
