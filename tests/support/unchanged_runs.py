"""Runs a DDP or Lightning script with and without Coterie, in processes that share imports."""

import json
import re
import shlex
import signal
import time
from pathlib import Path

import torch

from tests.support.forks import PATIENCE_S, await_exit, fork, run_program

SCRIPTS = Path(__file__).with_name("unchanged_scripts")
THREAD = ("--threads", 1)


class UnchangedRuns:
    """The runs of one script, in the folders `plain` and `shared`."""

    def __init__(self, folder, script, **options):
        self.plain, self.shared = folder / "plain", folder / "shared"
        self._script = [SCRIPTS / script, json.dumps(options)]

    def _fork(self, log, *words, **variables):
        return fork(log, run_program, words, self._script[0].parent, log.parent, variables)

    def run_plain(self, num_ranks=0):
        ranks = [{"RANK": str(rank), "WORLD_SIZE": str(num_ranks)} for rank in range(num_ranks)]
        log = self.plain / "script.log"
        processes = [self._fork(log, *self._script, **each) for each in ranks or [{}]]
        assert not any(await_exit(processes, log)), log.read_text()

    def run_shared(self, *flags, num_agents=3, num_restarts=0):
        """Run the script on agents, and return the run's screen."""
        agents, log = {"local": 0, "remote": num_agents, "use_all": True}, self.shared / "up.log"
        log.unlink(missing_ok=True)
        words = ["up", "--listen", "127.0.0.1:0", "--set", f"agents={json.dumps(agents)}", *flags]
        up, processes = self._fork(log, "coterie.cli", *words, *self._script), []
        deadline_s = time.monotonic() + PATIENCE_S
        try:
            while up.is_alive() and time.monotonic() < deadline_s:
                up.join(0.1)
                assert " rejected " not in log.read_text(), log.read_text()
                found = re.search(r"coterie (join \S+ \S+ \S+)\s", log.read_text())
                num_killed = sum(each.exitcode == -signal.SIGKILL for each in processes)
                while found and len(processes) < num_agents + min(num_restarts, num_killed):
                    name = f"agent-{len(processes)}"
                    join = [
                        *shlex.split(found[1]),
                        "--name",
                        name,
                        "--root",
                        self._script[0].parent,
                    ]
                    processes.append(self._fork(log.with_stem(name), "coterie.cli", *join, *THREAD))
            if up.is_alive():
                await_exit([up, *processes], *self.shared.glob("*.log"), timeout_s=0)
            assert up.exitcode == 0, log.read_text()
        finally:
            for process in (up, *processes):
                process.kill()
                process.join()
        return log.read_text()

    def assert_equal(self, *keys):
        plain, shared = (torch.load(each / "result.pt") for each in (self.plain, self.shared))
        for key in keys:
            torch.testing.assert_close({key: shared[key]}, {key: plain[key]}, rtol=1e-4, atol=1e-5)

    @property
    def num_kills(self):
        return len([*self.shared.glob("killed *")])
