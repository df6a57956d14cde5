"""The sentences that tell the user how a queued job has differed from a direct run."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Mapping

from coterie.runs.log.event_text import printable
from coterie.transport.fetch.shared_folder import MAX_NAMES, name_files
from coterie.workspaces.packages import Packages

AT_HOME = "run it on the pool's machine with --on"
MOVED_TO = " is now "
NOTES = {
    "newer_data": (
        "It has started with the newer data in {names}. To keep a job's data as it was, change "
        "it only after the job has started."
    ),
    "not_delivered": "The project keeps another version of {names}. This job's is in {kept}.",
    "protected": (
        "It has written to {names}, using names that are reserved for Git or for the job's own "
        "run. Those files are in {kept}."
    ),
    "unseen": (
        "It has written {names} on a machine that lacked the project's version, so its own is only "
        "in {kept}. To let a job change a file, name it with --input."
    ),
    "unfinished": (
        "It has replaced {names} but has not finished, so that may be incomplete. To undo this, "
        "copy the earlier version from {kept}/.replaced."
    ),
    "shared": (
        "Another job has also written {names}. Each job's own version is in its .files folder. "
        "Give each job its own output files."
    ),
    "same_header": (
        "Another job has begun {names} with the same line, which is now there twice. If it is a "
        "header, remove the second one."
    ),
    "changed": (
        "{names} was too large to be copied, and was changed in the project while the job ran. "
        "If the job did not change it, submit the job again."
    ),
    "moved": (
        "Another job or run has a folder of the same name, so this job's {names}. Paths in "
        "its files may still have the first name. Give each job its own output folder."
    ),
    "taken": (
        "Another job or run has the folder {names}, so this job's is only in {kept}. Give each job "
        "its own output folder."
    ),
    "set_aside": (
        "It has written {names} on {machine}, which may not add code to the project, or write "
        "outside it or into other runs. That is only in {kept}. Check it, and copy what you need."
    ),
    "two_versions": (
        "Several machines have written {names}. The earlier versions are in {kept}/.other-machines."
    ),
    "left_outside": (
        "It has written {names} on {machine}, outside its workspace, so that has stayed there. "
        f"Write results into the project, or {AT_HOME}."
    ),
    "unobserved": (
        "Coterie cannot see on {machine} which files {names} has used. If the job needs files that "
        f"were not sent, or writes outside the project, {AT_HOME}."
    ),
    "interrupted": (
        "A signal has interrupted a file access of {names} while Coterie observed it on {machine}, "
        f"so an existing file may have seemed missing. Check its results, or {AT_HOME}."
    ),
    "service": (
        "It has used the service at {names} on {machine}. Coterie neither observes nor waits for "
        f"the programs that a service starts. Check their results, or {AT_HOME}."
    ),
    "stray": (
        "It has ended while {names} was still running on {machine}. If the job has started that, "
        "its later files are missing. Let the job wait for its programs, and submit it again."
    ),
    "uncompared": (
        "It has read {machine}'s own copy of {names}, of which Coterie has compared only the first "
        f"files with yours. Pass that path as an argument and with --input, or {AT_HOME}."
    ),
    "unchecked": (
        "Coterie has replaced the absolute paths in some files, and could not check all the "
        "checksums in {names} against them. Verify those checksums, or store relative paths."
    ),
    "newer_code": (
        "It has run {names}, which has changed since the submission. To freeze code outside the "
        "project, add its folder to PYTHONPATH or name it with --input."
    ),
    "hard_link": (
        "The hard links {names} are now separate files, so a change of one does not reach the "
        "others. Use symbolic links instead."
    ),
    "pipe": "The named pipe {names} was not delivered. Create it in each job that uses it.",
    "broken_link": (
        "It has linked {names} to a path on {machine} that the project cannot have, so that is a "
        f"copy or is missing. Link to files in the project, or {AT_HOME}."
    ),
    "refused_link": (
        "It has created the link {names} on {machine}. That link is missing here, because Windows "
        "allows links to files only in Developer Mode. Turn that on, or let the job write a copy."
    ),
    "copied_data": (
        "Its workspace had a copy of {names}, because Windows allowed no link. To avoid that, turn "
        "on Developer Mode, or set COTERIE_WORKSPACES to a folder on the project's drive."
    ),
    "unlinked": (
        "It has looked for {names}, which its workspace lacked because Windows allows links to "
        "files only in Developer Mode. Turn that on, or name such files with --input."
    ),
    "unlinked_unobserved": (
        "Its workspace lacked the files in the folders above the project, such as {names}, and "
        "Coterie cannot see whether it needed them. Turn on Developer Mode, without which Windows "
        "allows no links to files, or name the files that it needs with --input."
    ),
    "backslash": (
        "It has used {names} on {machine}, where a backslash does not separate folders. Write "
        f"paths with /, or {AT_HOME}."
    ),
    "broken_path": (
        "The paths in {names} lead into its workspace on {machine}, which has been deleted. Store "
        f"relative paths, or {AT_HOME}."
    ),
    "outdated": (
        "The checksums or byte offsets in {names} are no longer right, because Coterie has "
        "replaced the absolute paths in their file. Compute them again, or store relative paths."
    ),
    "outdated_input": (
        "The checksums or byte offsets in {names} were wrong on {machine}, where Coterie has "
        f"replaced the absolute paths in their file. Store relative paths, or {AT_HOME}."
    ),
    "removed_link": (
        "After an interruption, it has continued in its first output folder, so the paths in "
        "{names} have a folder's name that does not exist. Give that folder a fixed name."
    ),
    "lacked": (
        "It has looked for {names}, which {machine} lacked. To send files, name them with --input."
    ),
    "lacked_outside": (
        "It has looked for {names} on {machine}, which may lack your version. Pass that path as "
        f"an argument and with --input, or {AT_HOME}."
    ),
    "variable": (
        "It has read the variable {names}, which differs on {machine}. To send variables, name "
        "them with --env or --secret."
    ),
    "unsent_variable": (
        "It has run on {machine} without the variable {names}, which its libraries may have read. "
        "Send it with --env, or pass --remember once if later jobs do not need it."
    ),
    "git": (
        "It has used Git on {machine}, which lacked the repository, so it could not record its "
        "commit. To send the repository, add --input {names}."
    ),
    "version": (
        "It has run on {machine} with {names}, as machines.json in its run folder shows. Install "
        f"your versions there, or {AT_HOME}."
    ),
    "after": (
        "It has run after {machine}, so it may have lacked that job's {names}. Follow that job's "
        "note, and submit both again."
    ),
    "lost": (
        "It needs {names}, which the job {machine} has left on another machine. Follow that job's "
        "note, and submit both again."
    ),
}
INCOMPLETE = (
    *("not_delivered", "unseen", "moved", "taken", "set_aside", "left_outside"),
    *("broken_link", "refused_link", "broken_path", "removed_link", "outdated", "pipe"),
)
LACKING = (
    *("lacked", "lacked_outside", "variable", "git", "version", "unobserved", "interrupted"),
    "backslash",
)
Differences = dict[str, dict[str, list[str]]]  # the names for each note and machine


def sentences(differences: Differences, kept: str) -> list[str]:
    """Return one note for each kind of difference and machine."""
    return [
        sentence(kind, names, machine, kept)
        for kind, machines in differences.items()
        for machine, names in machines.items()
    ]


def sentence(kind: str, names: Iterable[str], machine: str = "", kept: str = "") -> str:
    return printable(NOTES[kind].format(names=_listed({*names}), machine=machine, kept=kept))


def _listed(paths: set[str]) -> str:
    """List paths. If there are too many, folders stand for the deepest ones."""
    if any(MOVED_TO in path for path in paths):
        return name_files(paths)
    while len(paths) > MAX_NAMES and (depth := max(p.rstrip("/").count("/") for p in paths)):
        paths = {
            f"{posixpath.dirname(p.rstrip('/'))}/" if p.rstrip("/").count("/") == depth else p
            for p in paths
        }
    return name_files(paths)


def incomplete_names(differences: Differences) -> list[str]:
    """Return what a later job does not find in the project as it would after a direct run."""
    found = (names for kind in INCOMPLETE for names in differences.get(kind, {}).values())
    return sorted({name.partition(MOVED_TO)[0] for names in found for name in names})


def other_versions(
    packages: Packages, own: Mapping[str, str], used: Mapping[str, str]
) -> list[str]:
    """Describe how a machine's versions differ from those of the submission.

    >>> other_versions(Packages(required={"numpy": "2.1"}), {"python": "3.11.2", "torch": "2.9"},
    ...                {"python": "3.11.9", "torch": "2.9+cpu", "numpy": "1.26"})
    ['numpy 1.26 instead of 2.1']
    """

    def release(name: str, version: str) -> list[str]:
        return version.partition("+")[0].split(".")[: 2 if name == "python" else None]

    wanted = {name: own[name] for name in ("python", "torch") if name in own} | packages.required
    return [
        f"{name} {used[name]} instead of {version}"
        for name, version in wanted.items()
        if name in used and version != "0" and release(name, used[name]) != release(name, version)
    ]
