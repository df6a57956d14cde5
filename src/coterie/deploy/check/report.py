"""Implements `coterie deploy check`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from coterie.deploy.check.batch_script import check_batch_script
from coterie.deploy.check.commands import Program, check_commands
from coterie.deploy.check.manifests import DEFINITION, Manifest, Problem, read_manifests
from coterie.deploy.check.references import Namespace, check_pod, check_references
from coterie.deploy.check.scheduling import check_scheduling, read_nodes
from coterie.errors import JobError


@dataclass(frozen=True)
class CheckReport:
    """The problems and notes that a check has found."""

    kubernetes: str  # the version, or "" for Slurm
    num_objects: int
    problems: list[Problem]
    notes: list[Problem]
    has_nodes: bool  # whether the requests were compared with a cluster

    def describe(self) -> list[str]:
        """Return a line for each finding, followed by a summary."""
        lines = [*(f"note: {note}" for note in self.notes), *map(str, self.problems)]
        if not self.has_nodes:
            listing = "kubectl get nodes -o yaml" if self.kubernetes else "scontrol show nodes"
            lines.append(f"To check scheduling too, run `{listing} > FILE` and pass --nodes FILE.")
        count = f"Problems: {len(self.problems) or 'none'}"
        if not self.kubernetes:
            return [*lines, f"{count}, for Slurm."]
        return [*lines, f"Objects: {self.num_objects}. {count}, for Kubernetes {self.kubernetes}."]


def check_slurm(script: Path, nodes: Path | None = None) -> CheckReport:
    """Check a batch script, without contacting a cluster."""
    problems = [Problem(str(script), "", "", text) for text in check_batch_script(script, nodes)]
    return CheckReport("", 1, problems, [], nodes is not None)


def check_folder(
    path: Path,
    program: Program,
    version: str = "",
    definitions: Sequence[Path] = (),
    nodes: Path | None = None,
) -> CheckReport:
    """Check the objects in a folder or file, without contacting a cluster."""
    from coterie.deploy.check.schemas import Note, Schemas  # Slurm needs none of its packages.

    manifests, found = read_manifests(path)
    given = [each for source in definitions for each in read_definitions(source)]
    schemas = Schemas.load(version, [*given, *manifests])
    found += [problem for manifest in manifests for problem in schemas.check(manifest)]
    notes: list[Problem] = [each for each in found if isinstance(each, Note)]
    # References among malformed objects would only repeat their problems.
    if not (problems := [each for each in found if each not in notes]):
        problems += check_together(manifests, program)
        problems += check_scheduling(manifests, read_nodes(nodes)) if nodes else ()
    problems = list(dict.fromkeys(problems))
    return CheckReport(schemas.version, len(manifests), problems, notes, nodes is not None)


def check_together(manifests: Sequence[Manifest], program: Program) -> Iterator[Problem]:
    """Check the references and commands of objects that have passed their schemas."""
    for manifest in manifests:
        namespace = Namespace([each for each in manifests if each.namespace == manifest.namespace])
        yield from check_references(manifest, namespace)
        for pod in manifest.pods:
            yield from check_pod(pod, namespace)
        yield from check_commands(manifest, namespace, program)


def read_definitions(path: Path) -> list[Manifest]:
    """Read the CustomResourceDefinitions at a path, or raise `JobError` if there are none."""
    manifests, problems = read_manifests(path)
    if problems:
        raise JobError(str(problems[0]))
    if definitions := [each for each in manifests if each.kind == DEFINITION]:
        return definitions
    raise JobError(
        f"There is no {DEFINITION} in {path}. Export those of a cluster with: kubectl get crd -o "
        "yaml > crds.yaml"
    )
