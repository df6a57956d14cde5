"""Checks that containers run valid Coterie commands, and have the files and ports they need."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from difflib import get_close_matches

from coterie.cluster.transport.control.key_files import make_key_files
from coterie.config.job import Job, parse_job
from coterie.config.overrides import with_overrides
from coterie.config.yaml_io import read_yaml
from coterie.deploy.check.manifests import (
    Manifest,
    Pod,
    Problem,
    mappings_in,
    ports_of,
    unknown,
    value_at,
)
from coterie.deploy.check.references import VARIABLE, Namespace, stored_values
from coterie.deploy.check.scheduling import count_replicas
from coterie.deploy.kubernetes import conventions as at
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import parse_quantity
from coterie.deploy.plan import agent_problems
from coterie.errors import CoterieError, JobError
from coterie.machine.network.addresses import (
    LOOPBACK_HOSTS,
    parse_join_address,
    parse_listen_address,
)

FILE_OPTIONS = ("path", "key", "token_file", "tls_cert", "tls_key")
MOUNTED_FOLDERS = (at.JOB, at.KEYS, at.RUNS)  # The image has no files in these.


@dataclass(frozen=True)
class Program:
    """What this version of Coterie accepts. The parsers raise `JobError` for anything else."""

    parse_command: Callable[[Sequence[str]], Fields]  # parses the words after `coterie`
    parse_application: Callable[[Fields], object]  # the args for Ray Serve
    probe_paths: Collection[str]  # the paths that need no token


def check_commands(manifest: Manifest, namespace: Namespace, program: Program) -> Iterator[Problem]:
    """Yield the problems with the commands of an object that has passed its schema."""
    for pod in manifest.pods:
        for fields in pod.containers:
            yield from _Container(pod, fields, namespace, program).check()
    try:
        if manifest.kind == "RayJob":
            yield from _check_entrypoint(manifest, namespace, program)
        elif manifest.kind == "RayService":
            yield from _check_applications(manifest, namespace, program)
    except JobError as error:
        yield manifest.problem("spec", str(error))


def own_arguments(words: Sequence[str]) -> Sequence[str] | None:
    """Return the arguments that a command line passes to Coterie, or None if it is not run.

    >>> own_arguments(["tini", "--", "python", "-m", "coterie.cli", "top"]), own_arguments(["ls"])
    (['top'], None)
    """
    match [*map(posixpath.basename, words[:1]), *words[1:]]:
        case ["tini", "--", *rest]:
            return own_arguments(rest)
        case ["sh" | "bash", "-c", line]:
            return own_arguments(_shell_words(line))
        case ["coterie", *rest] | [_, "-m", "coterie.cli", *rest]:
            return rest
        case [name, *_] if get_close_matches(name, ["coterie"], cutoff=0.8):
            raise JobError(unknown("a known program", name, ["coterie"]))
    return None


def _shell_words(line: str) -> list[str]:
    """Split a simple command into words. A shell script is not analysed, and gives none."""
    try:
        return [] if re.search(r"[\n;&|<>$`]", line) else shlex.split(line.removeprefix("exec "))
    except ValueError as error:
        raise JobError(f"The command line {line!r:.80} cannot be parsed: {error}.") from None


@dataclass(frozen=True)
class _Container:
    pod: Pod
    fields: Fields
    namespace: Namespace
    program: Program

    def check(self) -> Iterator[Problem]:
        hooks = [each["command"] for p, each in mappings_in(self.fields) if p.endswith(".exec")]
        for words in (self._command_line(), *hooks):
            yield from self.check_line(words)

    def check_line(self, words: Sequence[str]) -> Iterator[Problem]:
        try:
            if (arguments := own_arguments(words)) is not None:
                options = self.program.parse_command(arguments)
                self.check_files(options)
                self._check_job(options)
                self._check_port(options.get("host", ""), options.get("port", 0))
                self._check_probes()
                self._check_gpus(options)
                yield from self._check_endpoint(options)
        except CoterieError as error:
            yield self.pod.problem(str(error), self.fields)

    def check_files(self, options: Fields) -> None:
        for path in filter(None, map(options.get, FILE_OPTIONS)):
            self._read(str(path))
        if runs := options.get("runs"):
            self._mount_of(str(runs))

    def _command_line(self) -> list[str]:
        fields = self.fields
        args = self.fields.get("args", [])
        is_ours = self.pod.labels.get(at.PART_OF) == "coterie" and fields["name"] in at.CONTAINERS
        has_our_image = posixpath.basename(fields["image"]).startswith("coterie")
        command = fields.get("command", ["coterie" if is_ours or (args and has_our_image) else ""])
        values = {each["name"]: each.get("value") for each in fields.get("env", ())}

        def expand(found: re.Match[str]) -> str:
            # "1" is valid as both a name and a number.
            return (values.get(found[1]) or "1") if found[1] else "$"

        is_script = command[1:2] == ["-c"]
        return [word if is_script else VARIABLE.sub(expand, word) for word in (*command, *args)]

    def _mount_of(self, path: str) -> Fields | None:
        mounts = [m for m in self.fields.get("volumeMounts", ()) if _holds(m["mountPath"], path)]
        if not mounts and any(_holds(folder, path) for folder in MOUNTED_FOLDERS):
            raise JobError(f"No volume provides {path}. Add one to volumeMounts.")
        return max(mounts, key=lambda mount: len(mount["mountPath"]), default=None)

    def _read(self, path: str) -> str | None:
        """Return a file's text if a ConfigMap has it, and raise if it is certainly missing."""
        if (mount := self._mount_of(path)) is None:
            return None
        volume = {v["name"]: v for v in self.pod.spec.get("volumes", ())}.get(mount["name"], {})
        kind = "Secret" if "secret" in volume else "ConfigMap"
        source = volume.get("secret") or volume.get("configMap") or {}
        target = self.namespace.find(kind, source.get("secretName") or source.get("name", ""))
        if target is None:
            return None
        files = stored_values(target)
        if "items" in source:
            files = {item["path"]: files.get(item["key"]) for item in source["items"]}
        inner = posixpath.relpath(path, mount["mountPath"])
        name = posixpath.normpath(posixpath.join(mount.get("subPath", ""), inner))
        if name not in files:
            raise JobError(unknown(f"a file that {kind}/{target.name} provides", name, files))
        return files[name] if kind == "ConfigMap" else None

    def _check_job(self, options: Fields) -> None:
        path = str(options.get("path", ""))
        if not path.endswith((".yaml", ".yml")) or (text := self._read(path)) is None:
            return
        if not isinstance(data := read_yaml(text, path), dict):
            raise JobError(f"{path} does not hold the keys of a job. Correct it.")
        changes = options.get("overrides") or options.get("changed_keys") or ()
        data = {key: value for key, value in data.items() if not key.startswith("x-")}
        job = parse_job(with_overrides(data, [each for each in changes if "=" in each]), path)
        self._check_port(*parse_listen_address(options.get("listen") or job.listen))
        if folder := options.get("keys"):
            for name in make_key_files(job.federation.names if job.federation else ()):
                if name.endswith(".key"):
                    self._read(f"{folder}/{name}")
        self._check_agents(job, options)

    def _check_agents(self, job: Job, options: Fields) -> None:
        components = {"key": at.COMPONENT, "operator": "In", "values": ["agent", "worker"]}
        labels = {at.PART_OF: "coterie", at.INSTANCE: self.pod.labels.get(at.INSTANCE)}
        pods = self.namespace.selected({"matchLabels": labels, "matchExpressions": [components]})
        if not pods:  # The agents may run elsewhere.
            return
        num_agents = 0
        for pod in pods:
            agent = pod.spec["containers"][0]
            uses_all = job.engine.kind == "ray" or "--all-gpus" in agent.get("args", ())
            num_each = max(1, _num_gpus(agent)) if uses_all else 1
            num_agents += num_each * count_replicas(pod, self.namespace.manifests)
        num_awaited = max(job.agents.num_requested or 1, options.get("wait", 1))
        if problems := " ".join(agent_problems(job, num_agents, num_awaited)):
            raise JobError(problems)

    def _check_gpus(self, options: Fields) -> None:
        if options.get("all_gpus") is False and (num_gpus := _num_gpus(self.fields)) > 1:
            raise JobError(
                f"The agent leaves all but one of its {num_gpus} GPUs unused. Give each pod one "
                "GPU, and raise --agents."
            )

    def _check_port(self, host: str, port: int) -> None:
        ports = ports_of([self.fields])
        if port and ports and host in LOOPBACK_HOSTS:
            raise JobError(unknown("reachable from other pods", host, (), "Listen on 0.0.0.0."))
        if port and ports and port not in ports:
            raise JobError(unknown("one of the container's ports", port, ports))

    def _check_probes(self) -> None:
        for path, probe in mappings_in(self.fields):
            known = self.program.probe_paths
            if path.endswith("Probe.httpGet") and probe.get("path", "/") not in known:
                raise JobError(unknown(f"a health check in {path[1:]}", probe["path"], known))

    def _check_endpoint(self, options: Fields) -> Iterator[Problem]:
        if not options.get("endpoint"):
            return
        host, port = parse_join_address(options["endpoint"])
        # The host is outside this namespace.
        if not re.fullmatch(r"(?!localhost$)[a-z][-a-z0-9]*", host):
            return
        field = f"container {self.fields['name']}"
        yield from self.namespace.dangling(self.pod.owner, field, "Service", host)
        service = self.namespace.find("Service", host)
        ports = [each["port"] for each in service.get("spec.ports", ())] if service else []
        if ports and port not in ports:
            raise JobError(unknown(f"a port of Service/{host}", port, ports))


def _num_gpus(container: Fields) -> int:
    return int(parse_quantity(value_at(container, "resources.limits", {}).get(at.GPU, 0)))


def _holds(folder: str, path: str) -> bool:
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def _ray_containers(
    cluster: Manifest, group: str, namespace: Namespace, program: Program
) -> list[_Container]:
    pods = [pod for pod in cluster.pods if group in pod.path]
    return [_Container(pod, pod.spec["containers"][0], namespace, program) for pod in pods]


def _check_entrypoint(job: Manifest, namespace: Namespace, program: Program) -> Iterator[Problem]:
    words = _shell_words(job.get("spec.entrypoint", "").strip())
    if (arguments := own_arguments(words)) is None:
        return
    program.parse_command(arguments)
    name = job.get("spec.clusterSelector", {}).get("ray.io/cluster", "")
    cluster = namespace.find("RayCluster", name) or job
    for head in _ray_containers(cluster, "headGroupSpec", namespace, program):
        yield from head.check_line(words)


def _check_applications(
    service: Manifest, namespace: Namespace, program: Program
) -> Iterator[Problem]:
    field = "spec.serveConfigV2"
    config = read_yaml(service.get(field, ""), "serveConfigV2")
    for _, application in mappings_in(config):
        path = str(application.get("import_path"))
        if not get_close_matches(path, [at.RAY_APPLICATION], cutoff=0.8):
            continue
        if path != at.RAY_APPLICATION:
            yield service.problem(field, unknown("a known import_path", path, [at.RAY_APPLICATION]))
        if not isinstance(args := application.get("args"), dict) or "token_file" not in args:
            raise JobError("The args of serveConfigV2 have no token_file. Add it.")
        program.parse_application(args)
        for worker in _ray_containers(service, "workerGroupSpecs", namespace, program):
            worker.check_files(args)
        for inner, deployment in mappings_in(application.get("deployments")):
            if inner.count(".") == 1 and (name := deployment.get("name")) != at.RAY_DEPLOYMENT:
                yield service.problem(
                    field, unknown(f"the deployment {at.RAY_DEPLOYMENT}", name, ())
                )
