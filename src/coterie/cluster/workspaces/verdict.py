"""Decides what follows from the ways in which a queued job has differed from a direct run.

A job is done only if the project holds what a direct run would have produced. Other modules
observe differences, and carry out the verdict.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal, NamedTuple

from coterie.cluster.transport.fetch.shared_folder import MAX_NAMES, name_files
from coterie.runs.log.event_text import printable

Differences = dict[str, dict[str, list[str]]]  # the names for each kind and machine
# A job starts anew either on the pool's machine, or when no job with the same outputs is running.
Repair = Literal["at home", "alone"]


class Rule(NamedTuple):
    """What a kind of difference means."""

    repair: Repair | None
    problem: str
    remedy: str


AT_HOME = "Submit it with --on and the name of the pool's machine."
OWN_OUTPUTS = "Give each job its own output files."
DEVELOPER_MODE = "Turn on Developer Mode, without which Windows allows no links to files."
# These differences leave the result as a direct run could have produced it.
NOTES = {
    "newer": "If it has read {names}, it has used the version saved after its submission.",
    "shared": "Another job has also written {names}. Each job's .files folder has its version.",
    "version": "It has run on {machine} with {names}, as machines.json in its run folder shows.",
}
# The first rule that applies gives the remedy, so those without a repair come first.
RULES = {
    "edited": Rule(
        None,
        "It has written {names}, which something other than a job has changed meanwhile.",
        "Copy its version into the project if you prefer that one.",
    ),
    "protected": Rule(
        None,
        "It has written {names}, which is reserved for Git or for the job's own run.",
        "Let it write elsewhere, or run it without the queue.",
    ),
    "stray": Rule(
        None,
        "It has ended while {names} was still running on {machine}.",
        "Let the job wait for the programs that it starts.",
    ),
    "hard_link": Rule(
        None,
        "It has changed one of the hard links {names}, which would not reach the others.",
        "Use symbolic links instead.",
    ),
    "removed_link": Rule(
        None,
        "After an interruption, it has stored the name of a folder that does not exist in {names}.",
        "Give its output folder a fixed name.",
    ),
    "refused_link": Rule(None, "Its link {names} cannot be created here.", DEVELOPER_MODE),
    "unlinked": Rule(
        None, "It has looked for {names}, which its workspace lacked.", DEVELOPER_MODE
    ),
    "unlinked_unobserved": Rule(
        None,
        "Its workspace lacked files such as {names}, and Coterie cannot see whether it needed any.",
        "Declare the files that it needs with --input.",
    ),
    "variable": Rule(
        "at home",
        "It has read the variable {names}, which differs on {machine}.",
        "To send variables, name them with --env or --secret.",
    ),
    "git": Rule(
        "at home",
        "It has used Git on {machine}, which lacked the repository.",
        "To send the repository, add --input {names}.",
    ),
    "lacked": Rule(
        "at home",
        "It has looked for {names}, which {machine} lacked.",
        "To send files, name them with --input.",
    ),
    "unseen": Rule(
        "at home",
        "It has changed {names} on a machine that lacked the project's version.",
        "To send files, name them with --input.",
    ),
    "lacked_outside": Rule(
        "at home",
        "It has looked for {names} on {machine}, which may lack your version.",
        "Pass that path as an argument and with --input.",
    ),
    "uncompared": Rule(
        "at home",
        "It has read {machine}'s own copy of {names}, which has too many files to be compared.",
        "Pass that path as an argument and with --input.",
    ),
    "package": Rule(
        "at home", "It has run on {machine} with {names}.", "Install your versions there."
    ),
    "backslash": Rule(
        "at home",
        "It has used {names} on {machine}, where a backslash does not separate folders.",
        "Write paths with /.",
    ),
    "outdated_input": Rule(
        "at home",
        "The checksums or byte offsets in {names} do not fit the absolute paths on {machine}.",
        "Store relative paths.",
    ),
    "broken_path": Rule(
        "at home",
        "The absolute paths in {names} lead to a folder on {machine}, and cannot be replaced.",
        "Store relative paths.",
    ),
    "broken_link": Rule(
        "at home",
        "It has linked {names} to a path that only {machine} has.",
        "Link to files in the project.",
    ),
    "left_outside": Rule(
        "at home",
        "It has written {names} on {machine}, which may not change that path on your machine.",
        "Write results into the project.",
    ),
    "set_aside": Rule(
        "at home",
        "It has written {names} on {machine}, which may not add code to the project, or write "
        "outside it or into other runs.",
        AT_HOME,
    ),
    "two_versions": Rule(
        "at home", "Several machines have changed their own copies of {names}.", AT_HOME
    ),
    "interrupted": Rule(
        "at home",
        "A signal has interrupted a file access on {machine}, so a file may have seemed missing.",
        AT_HOME,
    ),
    "unobserved": Rule(
        "at home",
        "Coterie cannot see on {machine} which files {names} has used.",
        "Declare the files that it needs with --input.",
    ),
    "taken": Rule("alone", "Another job or run has also written the folder {names}.", OWN_OUTPUTS),
    "contested": Rule(
        "alone", "Another job has changed {names}, which this job may have read.", OWN_OUTPUTS
    ),
}
# The user's declaration of a job's inputs answers these doubts.
BLINDNESS = ("unobserved", "unlinked_unobserved")
# With these, a machine has run the job on other inputs than the user's.
OF_INPUTS = (
    *("variable", "git", "lacked", "lacked_outside", "uncompared", "package", "backslash"),
    *("interrupted", "unobserved"),
)


@dataclass(frozen=True)
class Circumstances:
    """What the verdict depends on, apart from the differences."""

    is_script: bool = True  # The result of a job file is its run, which checks its own inputs.
    is_trial: bool = False
    has_declared_inputs: bool = False
    may_go_home: bool = True  # `--on` may exclude the pool's machine.
    may_start_anew: bool = True  # It may not once it has continued from its checkpoints.
    tried: Collection[Repair] = ()


@dataclass(frozen=True)
class Verdict:
    """How a job ends. `text` holds its notes if it is done, and otherwise problems and a remedy."""

    outcome: Literal["done", "repeat", "rejected"]
    text: str = ""
    repairs: frozenset[Repair] = frozenset()  # that its problems need, even if they are ruled out


def decide(differences: Differences, job: Circumstances) -> Verdict:
    """Return the verdict on a job whose program has succeeded, or would succeed.

    >>> differences = {"lacked": {"laptop": ["labels.csv"]}}
    >>> decide(differences, Circumstances()).outcome
    'repeat'
    >>> decide(differences, Circumstances(may_go_home=False)).outcome
    'rejected'
    """
    kinds = [kind for kind in RULES if kind in differences and _matters(kind, job)]
    if not kinds:
        return Verdict("done", notes(differences))
    sentences = [
        _sentence(RULES[kind].problem, names, machine)
        for kind in kinds
        for machine, names in differences[kind].items()
    ]
    machine, names = next(iter(differences[kinds[0]].items()))
    sentences.append(_sentence(RULES[kinds[0]].remedy, names, machine))
    needed = [RULES[kind].repair for kind in kinds]
    repairs = frozenset(each for each in needed if each)
    is_possible = all(_can_repair(each, job) for each in needed)
    return Verdict("repeat" if is_possible else "rejected", " ".join(sentences), repairs)


def notes(differences: Differences) -> str:
    """Describe the harmless differences of a job."""
    return " ".join(
        _sentence(text, names, machine)
        for kind, text in NOTES.items()
        for machine, names in differences.get(kind, {}).items()
    )


def _matters(kind: str, job: Circumstances) -> bool:
    if kind in BLINDNESS and job.has_declared_inputs:
        return False
    if RULES[kind].repair == "alone" and job.is_trial:  # Trials are ranked by their own copies.
        return False
    return job.is_script


def _can_repair(repair: Repair | None, job: Circumstances) -> bool:
    """Return whether a repair may be tried. Each is tried once, if the job may start anew."""
    if repair is None or repair in job.tried or not job.may_start_anew:
        return False
    return job.may_go_home or repair != "at home"


def _sentence(text: str, names: Collection[str], machine: str) -> str:
    return printable(text.format(names=list_paths(names), machine=machine))


def list_paths(names: Collection[str]) -> str:
    """List paths. If there are too many, folders stand for the deepest ones."""
    paths = {*names}
    while len(paths) > MAX_NAMES and (depth := max(p.rstrip("/").count("/") for p in paths)):
        paths = {
            f"{posixpath.dirname(p.rstrip('/'))}/" if p.rstrip("/").count("/") == depth else p
            for p in paths
        }
    return name_files(paths)
