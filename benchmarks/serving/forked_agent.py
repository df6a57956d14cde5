"""Run a Coterie command for each line of standard input, and print its process ID.

The commands are forked after the imports, so that replacing a killed agent takes little time.
"""

from __future__ import annotations

import os
import sys

from coterie.cli import app
from coterie.stages.generation.stage import GenerationStage
from coterie.stages.worker import StageContext


def main() -> None:
    GenerationStage(StageContext())  # imports transformers
    for _ in sys.stdin:
        if not (pid := os.fork()):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            app(sys.argv[1:])
        print(pid, flush=True)
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
