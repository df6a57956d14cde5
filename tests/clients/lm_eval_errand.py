"""Runs a task in lm-eval's own environment, and saves the responses for each record as JSON."""

import json
import sys
from pathlib import Path


def main() -> None:
    import lm_eval
    from lm_eval.tasks import TaskManager

    folder = Path(sys.argv[1])
    arguments = json.loads(sys.argv[2])
    manager = TaskManager(include_path=str(folder), include_defaults=False)
    found = lm_eval.simple_evaluate(task_manager=manager, **arguments)
    [samples] = found["samples"].values()
    responses = [sample["filtered_resps"] for sample in samples]
    (folder / "responses.json").write_text(json.dumps(responses), "utf-8")


if __name__ == "__main__":
    main()
