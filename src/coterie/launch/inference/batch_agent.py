"""The process of a batch job's local replica. Only its command line may name a model's code."""

import json
import sys

from coterie.launch.processes.stage_agent import run_local_agent
from coterie.machine.dependencies.torch_import import import_torch


def main(options: str, name: str) -> None:
    import_torch("coterie.serving.batch.service")
    from coterie.serving.batch.service import BatchService

    run_local_agent(name, {"batch": lambda context: BatchService(context, json.loads(options))})


if __name__ == "__main__":
    main(*sys.argv[1:])
