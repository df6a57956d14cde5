"""Finds the mistakes in a command, and the machines of `--on` that cannot run a job."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.cluster.workspaces.roles import PYTHON
from coterie.errors import JobError
from coterie.pool.freezing import Frozen

SHELLS = ("sh", "bash", "dash", "zsh")
SUGGESTED_PROGRAMS = {".py": "run", ".sh": "bash", ".yaml": "train", ".yml": "train"}
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=.*", re.DOTALL)
_PLAIN_FLAGS = re.compile(r"-[uBOeEx]+")  # These neither take a value nor replace the script.


def check_command(words: Sequence[str], awaits_jobs: bool) -> None:
    """Raise JobError if a command's program is missing, or a script that no earlier job writes."""
    program, *arguments = words
    if not (shutil.which(program) or program == "python"):
        raise JobError(_explain_missing_program(words))
    if awaits_jobs or not (PYTHON.fullmatch(program) or Path(program).stem in SHELLS):
        return
    script = next((each for each in arguments if not _PLAIN_FLAGS.fullmatch(each)), "-")
    is_on_path = not PYTHON.fullmatch(program) and shutil.which(script, os.F_OK)
    if not (script.startswith(("-", "+")) or os.path.exists(script) or is_on_path):
        raise JobError(f"There is no script {script} in {os.getcwd()}. Correct its path.")


def _explain_missing_program(words: Sequence[str]) -> str:
    program = words[0]
    if os.path.isfile(program):
        if suggested := SUGGESTED_PROGRAMS.get(Path(program).suffix):
            line = shlex.join([suggested, *words])
            return f"{program} is not a program. Name one before it: coterie submit {line}"
        remedy = f"Name its interpreter before it, or make it executable and write ./{program}."
        if os.path.dirname(program):
            remedy = "Name its interpreter before it, or make it executable."
        return f"{program} is not a program. {remedy}"
    if _ASSIGNMENT.fullmatch(program) and len(words) > 1:
        name = program.partition("=")[0]  # Its value may be a secret.
        return f"A job has no shell that would set {name}. Write `--env {name}=VALUE` instead."
    if len(words) == 1 and re.search(r"[\s;&|<>]", program):
        shell = "cmd /c" if os.name == "nt" else "sh -c"
        return (
            "A job has no shell that would read this line. Name one: "
            f"coterie submit {shell} {shlex.quote(program)}"
        )
    return (
        f"There is no program {program}. Name one of the commands train, finetune, run, serve, "
        "predict, evaluate or export before it, or a program such as python or bash."
    )


def why_not_on(devices: Sequence[Mapping[str, Any]], frozen: Frozen) -> str:
    """Return why none of these devices of other machines can run a job, or "" if one might."""
    plan = frozen.plan
    if plan.obstacle:
        return (
            "This job can run only on the pool's own machine, which --on excludes. "
            f"{plan.obstacle} To run it here, remove --on."
        )
    names = " or ".join(dict.fromkeys(each["name"] for each in devices))
    if plan.kind == "command" and not any(each["accepts_code"] for each in devices):
        return f"{names} runs no commands. Let it join with --accept-code, or remove --on."
    needed = plan.divide(frozen.project).needed
    if needed and not any(each["has_files"] for each in devices):
        problem = f"This job might read {plan.shown(needed)}, which {names} does not have."
        if plan.inputs:
            return f"{problem} {plan.how_to_send}"
        return (
            f"{problem} Name the files that it reads with --input, such as `--input .` for the "
            "whole project."
        )
    return ""
