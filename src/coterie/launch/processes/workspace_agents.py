"""Joins a run that sends a script's files and variables, with agents in a workspace."""

from __future__ import annotations

import os
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.workspaces import messages
from coterie.cluster.workspaces.messages import MAX_PROBLEM_LENGTH, LackReport
from coterie.cluster.workspaces.node_workspace import NodeWorkspace, ProjectAccess, Start
from coterie.cluster.workspaces.plan import workspaces_folder
from coterie.cluster.workspaces.session import Machine
from coterie.errors import CoterieError, JobError, quoted
from coterie.launch.processes.gpu_agents import join_in_children
from coterie.machine.host.pause import lending_folder

REPORT_S = 0.1  # An agent needs longer than this to get from its set-up to its first step.
REPORT_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class WorkspaceJoin:
    """This machine's part in a run with a workspace. `agents` are the names of its agents."""

    endpoint: str
    key: JoinKey
    agents: Sequence[str]
    root: Path  # of this machine's own copy of the code

    def check_own_copies(self) -> None:
        """Raise JobError unless a machine that accepts no code has the inputs and variables."""
        with self._entered(accepts_code=False):
            pass

    def run(self, arguments: Sequence[str], variables: Mapping[str, Mapping[str, str]]) -> int:
        """Run `coterie join` in the workspace with each agent's variables. Return the exit code."""
        with self._entered(accepts_code=True) as start:
            arguments = [*arguments, f"--root={start.root}"]
            variables = {name: {**start.variables, **own} for name, own in variables.items()}
            return join_in_children(arguments, self.key, variables, start.folder)

    @contextmanager
    def _entered(self, accepts_code: bool) -> Iterator[Start]:
        """Fill a new workspace, and report what the script misses there until the block ends."""
        store = workspaces_folder(lending_folder())
        path = store / f"job-{secrets.token_hex(6)}"
        # A paired machine deletes the folders of a pool's jobs that end in `.state` as it starts.
        state = path.with_suffix(".joined")
        machine = Machine(store, Path.cwd(), self.root.absolute(), accepts_code)
        access = ProjectAccess(self.endpoint, self.key.text(), (), {})
        workspace = None
        with closing(FetchClient(self.endpoint, self.key, self.agents[0])) as client:
            try:
                try:
                    store.mkdir(mode=0o700, parents=True, exist_ok=True)
                    state.mkdir()
                    workspace = NodeWorkspace(access, path, state, machine)
                    start = workspace.enter(self.agents[0])
                except (CoterieError, OSError) as error:
                    problem = quoted(error)[:MAX_PROBLEM_LENGTH]
                    self._send(client, LackReport(problem=problem))
                    raise JobError(f"This machine cannot run the job. {problem}") from None
                with _repeating(lambda: self._report(client, workspace, state)):
                    yield start
            finally:
                if workspace is not None:
                    workspace.clear()
                shutil.rmtree(state, ignore_errors=True)

    def _report(self, client: FetchClient, workspace: NodeWorkspace, state: Path) -> None:
        with suppress(OSError):
            os.utime(state)  # Otherwise, it would look abandoned after some days.
        variables, files, paths = workspace.lacked()
        if variables or files or paths:
            self._send(
                client, LackReport(variables=variables, files=files, absolute_paths=[*paths])
            )

    def _send(self, client: FetchClient, report: LackReport) -> None:
        body = report.model_copy(update={"agents": [*self.agents]}).encode()
        with suppress(CoterieError, TimeoutError):  # The client repeats it while the run exists.
            client.request(messages.LACKS, body).result(REPORT_TIMEOUT_S)


@contextmanager
def _repeating(report: Callable[[], None]) -> Iterator[None]:
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.wait(REPORT_S):
            report()
        report()

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
