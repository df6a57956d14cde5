"""Runs generated pods with `podman kube play`, and does for them what podman does not."""

import base64
import copy
import json
import os
import secrets
import shutil
import subprocess
import sys
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

import yaml

from coterie.runs.log.event_log import read
from tests.support.desk import COTERIE

ROOT = Path(__file__).parents[2]
IMAGE = os.environ.get("COTERIE_IMAGE", "")
TIMEOUT_S = 180


def run(*words, **options):
    done = subprocess.run([*map(str, words)], capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def coterie(*words):
    return run(sys.executable, COTERIE, *words)


def inspect(container):
    return json.loads(run("podman", "container", "inspect", container))[0]


def logs(container):
    done = subprocess.run(["podman", "logs", container], capture_output=True, text=True)
    return done.stdout + done.stderr


def wait_for(find):
    for _ in range(TIMEOUT_S):
        with suppress(OSError):
            if found := find():
                return found
        time.sleep(1)
    raise AssertionError(f"it did not happen within {TIMEOUT_S} s")


def exit_code(container):
    return int(run("podman", "wait", container, timeout=TIMEOUT_S))


def events(folder, kind, since_s=0.0, **fields):
    log, wanted = folder / "events.jsonl", {"kind": kind, **fields}.items()
    found = read(log) if log.exists() else []
    return [event for event in found if wanted <= event.items() and event["time_s"] > since_s]


def ask(url, token, body=None):
    headers = {"Authorization": f"Bearer {token.strip()}"}
    request = urllib.request.Request(url, body and json.dumps(body).encode(), headers)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(request, timeout=30) as response:
        return response.read().decode()


class Cluster:
    """A network without a way out. Volumes are folders, and a Service is a name of its pod."""

    def __init__(self, folder):
        self.folder, self.network = folder, f"coterie-{secrets.token_hex(3)}"
        self._objects, self._pods = {}, {}
        run("podman", "network", "create", "--internal", self.network)

    def apply(self, source, *options, image=IMAGE):
        out = self.folder / f"out-{len(self._objects)}"
        sources = ("--image", image, "--code=files", "--data=image")
        options = ("--out", out, "--memory", "1Gi", *sources, *options)
        coterie("deploy", "kubernetes", source, *options)
        for name in yaml.safe_load((out / "kustomization.yaml").read_text())["resources"]:
            for each in yaml.safe_load_all((out / name).read_text()):
                self._objects[each["kind"], each["metadata"]["name"]] = each
        return out

    def secret(self, name):
        data = self._objects["Secret", name]["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def start(self, kind, workload, name):
        """Start a pod of a workload; its first container."""
        pod = copy.deepcopy(self._objects[kind, workload]["spec"]["template"])
        spec, full_name = pod["spec"], f"{self.network}-{name}"
        pod["metadata"]["name"] = full_name
        spec |= {"hostname": name, "restartPolicy": "Never"}
        group = spec["securityContext"]["fsGroup"]
        spec["volumes"] = [
            {"name": each["name"], "hostPath": {"path": str(self._mount(name, each, group))}}
            for each in spec["volumes"]
        ]
        for container in spec["containers"]:
            container.pop("ports", None)  # podman would publish them on this machine
        file = self.folder / f"{name}.yaml"
        file.write_text(yaml.safe_dump({"apiVersion": "v1", "kind": "Pod", **pod}))
        aliases = ",".join(f"alias={n}" for n in [name, *self._services(pod["metadata"]["labels"])])
        self._pods[full_name] = [f"{full_name}-{each['name']}" for each in spec["containers"]]
        run("podman", "kube", "play", "--network", f"{self.network}:{aliases}", file)
        self._pin_gateway()
        return self._pods[full_name][0]

    def _pin_gateway(self):
        """Else the bridge's MAC address changes with its pods, and others lose DNS for a while."""
        (network,) = json.loads(run("podman", "network", "inspect", self.network))
        bridge = network["network_interface"]
        with suppress(FileNotFoundError):  # its only pod has ended
            address = Path("/sys/class/net", bridge, "address").read_text().strip()
            run("ip", "link", "set", bridge, "address", address)

    def kill(self, name):
        self._remove(f"{self.network}-{name}")
        shutil.rmtree(self.folder / "volumes" / name)

    def address(self, container):
        return inspect(container)["NetworkSettings"]["Networks"][self.network]["IPAddress"]

    def set_link(self, container, other, is_cut):
        """Have two pods drop each other's packets without a word, or pass them again."""
        for here, there in ((container, other), (other, container)):
            inside = ("nsenter", "--net", "--target", inspect(here)["State"]["Pid"])
            rule = ("INPUT", "--source", self.address(there), "--jump", "DROP")
            run(*inside, "iptables", "--append" if is_cut else "--delete", *rule)

    def on_node(self, path):
        return self.folder / "node" / path.lstrip("/")

    def close(self):
        for pod in list(self._pods):
            self._remove(pod)
        run("podman", "network", "rm", self.network)

    def _remove(self, pod):
        subprocess.run(["podman", "pod", "kill", pod], capture_output=True)  # it may have ended
        for container in self._pods.pop(pod):
            (self.folder / f"{container}.log").write_text(logs(container))
        run("podman", "pod", "rm", "--force", "--ignore", "--time", "0", pod)

    def _services(self, labels):
        return [
            name
            for (kind, name), each in self._objects.items()
            if kind == "Service" and each["spec"]["selector"].items() <= labels.items()
        ]

    def _mount(self, pod, volume, group):
        """The folder of a volume, with the owners and modes that a kubelet gives it."""
        if "hostPath" in volume:
            folder = self.on_node(volume["hostPath"]["path"])
            folder.mkdir(parents=True, exist_ok=True)
            return folder
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        folder = self.folder / (claim or f"volumes/{pod}/{volume['name']}")
        folder.mkdir(parents=True, exist_ok=True)
        os.chown(folder, 0, group)
        folder.chmod(0o2770)
        if source := volume.get("secret"):
            _project(folder, self.secret(source["secretName"]), source)
        elif source := volume.get("configMap"):
            _project(folder, self._objects["ConfigMap", source["name"]]["data"], source)
        return folder


def _project(folder, texts, source):
    """A kubelet shows files as links into a hidden folder, whose name differs among pods."""
    (hidden := folder / f"..{secrets.token_hex(4)}").mkdir()
    (folder / "..data").symlink_to(hidden.name)
    for item in source.get("items", [{"key": key, "path": key} for key in texts]):
        (hidden / item["path"]).write_text(texts[item["key"]])
        (hidden / item["path"]).chmod(source.get("defaultMode", 0o644))
        (folder / item["path"]).symlink_to(f"..data/{item['path']}")
