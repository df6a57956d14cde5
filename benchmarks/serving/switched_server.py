"""Run a `coterie` command that speculates only while the file in the first argument exists."""

import runpy
import sys
from pathlib import Path
from typing import Any

from coterie.llm.generation.speculation.speculator import Speculation, Speculator


def main() -> None:
    switch, extend = Path(sys.argv.pop(1)), Speculator.extend

    def switched(speculator: Speculator, *arguments: Any) -> Speculation:
        speculator.is_enabled = switch.exists()
        return extend(speculator, *arguments)

    Speculator.extend = switched
    runpy.run_module("coterie.cli", run_name="__main__")


if __name__ == "__main__":
    main()
