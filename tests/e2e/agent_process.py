"""An agent that takes part in one run after the other, so that torch is loaded once.

Run as `python agent_process.py ENDPOINT KEY NAME ROOT`. Each line on standard input starts a run;
after it, the bytes that each transport has sent are printed.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch

from coterie.launch.processes import agent_process as process
from coterie.rounds.agents.runtime.executor import AgentTransports

ALL: list[AgentTransports] = []  # kept, as peers may still connect to the store of an earlier run


class KeptTransports(AgentTransports):
    """Transports that can be read after their run."""

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        ALL.append(self)


def main(endpoint: str, key_path: str, name: str, root: str) -> None:
    torch.set_num_threads(1)
    process.AgentTransports = KeptTransports
    settings = process.JoinSettings(endpoint, Path(key_path), Path(root))
    print(json.dumps("ready"), flush=True)
    for _ in sys.stdin:
        process.join_run(name, settings, lambda _: 0.0)
        p2p_transport, server_transport = ALL[-1].p2p_transport, ALL[-1].server_transport
        sent_bytes = {
            "peer-to-peer": p2p_transport.sent_bytes,
            "server": server_transport.sent_bytes if server_transport else 0,
        }
        print(json.dumps(sent_bytes), flush=True)
        p2p_transport.leave()


if __name__ == "__main__":
    main(*sys.argv[1:])
