"""The process of a server's local replica or stage.

Its settings may name code, so it takes them from its command line and never from a connection.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from typing import Literal

from coterie.errors import EXIT_REFUSED, CoterieError
from coterie.launch.inference.serve_settings import ReplicaSettings
from coterie.launch.inference.settings_json import dump_settings, load_settings
from coterie.machine.console.standard_streams import set_up_text_streams
from coterie.machine.processes.process_exit import exit_process
from coterie.machine.processes.python_command import (
    allow_imports_from_working_folder,
    module_command,
)
from coterie.machine.processes.signals import receive_signals
from coterie.machine.processes.start_method import fork_by_default
from coterie.monitor.error_lines import print_error


def local_agent_command(
    role: Literal["replica", "stage"], sources: Sequence[str], settings: ReplicaSettings
) -> list[str]:
    """Return the command that starts this process, once the agent's name is appended to it."""
    return module_command(__name__, role, dump_settings(sources, settings, ReplicaSettings))


def main(role: str, settings_json: str, name: str) -> None:
    """Work for the server that has started this process."""
    set_up_text_streams()
    receive_signals()
    fork_by_default()
    sources, settings = load_settings(settings_json, ReplicaSettings)
    exit_code = 0
    try:
        if role == "replica":
            _run_replica(name, sources, settings)
        else:
            _run_stage(name, sources[0], settings)
    except CoterieError as error:
        print_error(str(error))
        exit_code = EXIT_REFUSED  # This tells the server that a restart cannot help.
    exit_process(SystemExit(exit_code))


def _run_replica(name: str, sources: Sequence[str], settings: ReplicaSettings) -> None:
    """Respond to the requests that the server forwards."""
    from coterie.launch.inference.servers.application import open_application
    from coterie.launch.processes.stage_agent import run_local_agent
    from coterie.serving.http.access import Access
    from coterie.serving.replicas.replica import Replica

    allow_imports_from_working_folder()
    with open_application(sources, settings, Access()) as app:  # The server checks the token.
        run_local_agent(name, {"replica": partial(Replica, app=app)})


def _run_stage(name: str, source: str, settings: ReplicaSettings) -> None:
    """Compute the layers that the server assigns."""
    from coterie.launch.processes.stage_agent import run_local_agent
    from coterie.serving.loading.source import Source
    from coterie.serving.stages.outline import build_untrained
    from coterie.serving.stages.stage import PredictionStage

    allow_imports_from_working_folder()
    build = partial(build_untrained, Source.find(source, settings.runs), settings.model)
    run_local_agent(name, {"predict": partial(PredictionStage, build=build)})


if __name__ == "__main__":
    main(*sys.argv[1:])
