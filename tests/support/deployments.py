"""Generated deployments of every kind, and mistakes that are seeded into them."""

import copy
import re
import shlex
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from unittest import mock

import typer
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.deployment import deploy
from coterie.cli.deployment.deploy_commands import this_program
from coterie.cluster.workspaces import packages
from coterie.deploy.check.manifests import Manifest, read_manifests
from coterie.deploy.check.report import check_together
from coterie.deploy.check.schemas import Note

ROOT = Path(__file__).resolve().parents[2]
JOB = ROOT / "examples/01_digits/job.yaml"
FEDERATION = ROOT / "examples/19_federated/job.yaml"
RUN = ROOT / "tests/compat/version_1/digits/runs/digits"
CASES = {
    "training": (JOB, ""),
    "training-store": (
        JOB,
        "--gpu --dashboard --code volume:home/src --data s3://sets/digits --store-secret store "
        "--pull-secret registry --storage-class files --shared-volume",
    ),
    "script": (ROOT / "examples/04_own_loop.py", "--code image -- --epochs 3"),
    "federation": (FEDERATION, "--address owner.example:7443"),
    "serving": (RUN, "--scale-on-requests"),
    "serving-live": (JOB, "--serve"),
    "ray-job": (JOB, "--using kuberay"),
    "ray-cluster": (JOB, "--using kuberay --keep-cluster"),
    "ray-service": (RUN, "--using kuberay --weights gs://models/digits"),
    "edge-training": (FEDERATION, "--using kubeedge --address 192.0.2.7:30700"),
    "edge-serving": (RUN, "--using kubeedge"),
}

FREE_KEYS = (
    r"\.(labels|annotations|data|nodeSelector|rayStartParams)\.[^ ]+$|nvidia|Affinity.*Labels\."
)
REQUIRED = (
    r"\.(apiVersion|kind|image|containers|containerPort|mountPath|template|secretName|claimName"
    r"|accessModes|storage|scaleTargetRef|headGroupSpec|groupName|operator)$"
    r"|^\.metadata(\.name)?$|\.(containers|volumes|volumeMounts|env)\.\d+\.name$|\.volumes$"
)
REFERENCES = (
    r"\.(secretName|claimName|targetPort|containerName|ray\.io/cluster|items\.\d+\.key)$"
    r"|\.(configMap|secretRef|scaleTargetRef|volumeMounts\.\d+|imagePullSecrets\.\d+)\.name$"
    r"|\.(httpGet|tcpSocket|ingress\.\d+\.ports\.\d+)\.port$|[sS]elector\.(matchLabels\.)?app\."
)


_installed = cache(packages.distributions)


# Reading the installed packages for each deployment would double the time of these tests.
@mock.patch.object(packages, "probe", cache(packages.probe))
@mock.patch.object(packages, "distributions", lambda path: _installed(tuple(path)))
def run_deploy(*words):
    """`coterie deploy` without the other commands, whose making takes most of the time."""
    return CliRunner().invoke(deploy.app, list(map(str, words)), catch_exceptions=False)


def generate(folder, source, options=""):
    """The objects of `coterie deploy kubernetes`, by KIND/NAME."""
    done = run_deploy("kubernetes", source, "--out", folder, "--memory=1Gi", *shlex.split(options))
    assert done.exit_code == 0, done.output
    manifests, problems = read_manifests(folder)
    assert not problems
    return {f"{each.kind}/{each.name}": each for each in manifests}


def printed_steps(folder):
    """Return the blocks of commands in a deployment's README."""
    return re.findall(r"(?m)(?:^    .*\n)+", (folder / "README.md").read_text("utf-8"))


@cache
def program():
    return this_program(typer.main.get_command(app))


@dataclass(frozen=True)
class Change:
    """One field of an object, changed; `mistake` is its kind if it is sure to be one."""

    how: str
    field: str
    before: Manifest
    after: Manifest
    mistake: str

    def __str__(self):
        return f"{self.how}: {self.before.kind}/{self.before.name} {self.field}"

    def is_caught(self, manifests, schemas):
        if any(not isinstance(each, Note) for each in schemas.check(self.after)):
            return True
        changed = [self.after if each is self.before else each for each in manifests]
        return any(check_together(changed, program()))


def changes(manifest):
    """Every key misspelt and left out, and every value misspelt and of another type."""
    for path, value in _values(manifest.body, ()):
        field, key = "".join(f".{part}" for part in path), path[-1]
        edits = [("type", {key: "text" if isinstance(value, dict | list) else True}, "wrong type")]
        if isinstance(value, bool):
            edits = [("type", {key: "true"}, "wrong type")]
        elif isinstance(value, str | int):
            other = f"{value}x" if isinstance(value, str) else value + 70_000
            edits.append(("value", {key: other}, _value_mistake(field, value)))
        if isinstance(key, str):
            is_required = re.search(REQUIRED, field) and "tolerations" not in field
            edits.append(("key", {f"{key}x": value}, "" if re.search(FREE_KEYS, field) else "typo"))
            edits.append(("removed", {}, "missing key" if is_required else ""))
        for how, entries, mistake in edits:
            after = replace(manifest, body=_edited(manifest.body, path, entries))
            yield Change(how, field, manifest, after, mistake)


def _value_mistake(field, value):
    is_argument = re.search(r"\.containers\.\d+\.args\.", field)
    if is_argument and (field.endswith(".0") or value.startswith("--")):
        return "command"
    if re.search(r"Probe\.(exec\.command\.\d|httpGet\.path)$|\.entrypoint$", field):
        return "command"
    is_file = is_argument and value.startswith(("/keys/", "/job/"))
    return "dangling reference" if is_file or re.search(REFERENCES, field) else ""


def _values(value, path):
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield (*path, key), inner
            yield from _values(inner, (*path, key))


def _edited(value, path, entries):
    edited, (key, *rest) = copy.copy(value), path
    if rest:
        entries = {key: _edited(value[key], rest, entries)}
    if key not in entries:
        del edited[key]
    for name, inner in entries.items():
        edited[name] = inner
    return edited
