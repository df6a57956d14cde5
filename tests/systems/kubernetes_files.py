"""Writes the images and the configuration of the cluster that kubernetes.sh starts."""

import hashlib
import io
import json
import os
import platform
import secrets
import sys
import tarfile
from pathlib import Path

import coterie

ADDRESS = "192.0.2.1"
USER_ID = 10001
NUM_VOLUMES = 12  # on each node; a released volume is not used again
HIDDEN = (
    "/tmp",
    "/run",
    "/var/lib",
    "/var/log",
    "/app",
    "/data",
)  # by the mounts of nodes and pods
CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
sandbox_image = "localhost/pause:1"
cni = {{bin_dir = "{folder}/debian/usr/lib/cni", conf_dir = "{node}/cni"}}
[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "{folder}/state/container.json"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
BinaryName = "{folder}/state/rootless-runc"
"""


def write_json(path, value):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(value))


def archive(entries):
    """Return a tar file. Bytes become files, texts links, and numbers the folders of that user."""
    with tarfile.open(fileobj=(stream := io.BytesIO()), mode="w") as tar:
        for name, content in entries.items():
            member = tarfile.TarInfo(name)
            member.mode = 0o755
            if isinstance(content, bytes):
                member.size = len(content)
            elif isinstance(content, str):
                member.type = tarfile.SYMTYPE
                member.linkname = content
            else:
                member.type = tarfile.DIRTYPE
                member.uid = member.gid = content
            tar.addfile(member, io.BytesIO(content) if member.size else None)
    return stream.getvalue()


def image(tag, entries, **config):
    layer = archive(entries)
    described = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [tag], "Layers": ["layer.tar"]}]
    texts = {"config.json": json.dumps(described), "manifest.json": json.dumps(manifest)}
    return archive({"layer.tar": layer, **{name: text.encode() for name, text in texts.items()}})


def coterie_image(programs):
    """Return an image with the Containerfile's user, variables, folders and entry point."""
    command = f"#!{sys.executable}\nfrom coterie.cli import main\nmain()\n"
    entries = {
        **{name: f"usr/{name}" for name in ("bin", "lib", "lib64", "sbin")},
        **dict.fromkeys(("etc", "tmp", "opt", "opt/coterie", "opt/coterie/bin"), 0),
        **dict.fromkeys(("app", "keys", "runs"), USER_ID),
        "etc/passwd": f"coterie:x:{USER_ID}:{USER_ID}::/tmp:/bin/sh\n".encode(),
        "etc/group": f"coterie:x:{USER_ID}:\n".encode(),
        "opt/coterie/bin/tini": (programs / "tini-static").read_bytes(),
        "opt/coterie/bin/coterie": command.encode(),
    }
    variables = [
        *("PATH=/opt/coterie/bin:/usr/bin", "HOME=/tmp", "PYTHONUNBUFFERED=1"),
        "COTERIE_HEALTH_FILE=/tmp/coterie-alive",
        "HF_HUB_OFFLINE=1",
        *(f"{name}={os.environ[name]}" for name in ["PYTHONPATH"] if name in os.environ),
    ]
    return image(
        f"localhost/coterie:{coterie.__version__}",
        entries,
        User=f"{USER_ID}:{USER_ID}",
        Env=variables,
        WorkingDir="/app",
        Entrypoint=["tini", "--", "coterie"],
    )


def container_spec():
    """Return the usual mounts and namespaces, with this environment bound read-only."""
    found = {Path(each) for each in ("/usr", sys.prefix, sys.base_prefix, *sys.path[1:])}
    found.add(Path(coterie.__file__).parents[1])
    bound = sorted(str(each) for each in found if each.is_dir() and found.isdisjoint(each.parents))
    if hidden := [each for each in bound if f"{each}/".startswith(tuple(f"{h}/" for h in HIDDEN))]:
        sys.exit(f"The pods cannot see {hidden[0]}. Move the environment to another folder.")
    usual = [
        ("/proc", "proc", "nosuid,noexec,nodev"),
        ("/dev", "tmpfs", "nosuid,mode=755,size=65536k"),
        ("/dev/pts", "devpts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620"),
        ("/dev/shm", "tmpfs", "nosuid,noexec,nodev,mode=1777,size=65536k"),
        ("/sys", "sysfs", "nosuid,noexec,nodev,ro"),
    ]
    mounts = [(path, kind, kind, options) for path, kind, options in usual]
    mounts += [(path, "bind", path, "rbind,ro") for path in bound]
    kinds = ("pid", "ipc", "uts", "mount", "network")
    return {
        "ociVersion": "1.0.2",
        "process": {"cwd": "/", "user": {"uid": 0, "gid": 0}, "capabilities": {}},
        "root": {"path": "rootfs"},
        "mounts": [
            {"destination": path, "type": kind, "source": source, "options": options.split(",")}
            for path, kind, source, options in mounts
        ],
        "linux": {"namespaces": [{"type": kind} for kind in kinds]},
    }


def write_node(folder, number):
    node = folder / f"state/node{number}"
    routes = [{"dst": each} for each in ("10.244.0.0/16", "10.96.0.0/24", f"{ADDRESS}/32")]
    addresses = {"type": "host-local", "subnet": f"10.244.{number}.0/24", "routes": routes}
    network = {"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": addresses}
    write_json(node / "cni/pods.conf", network)
    (node / "containerd.toml").write_text(CONTAINERD.format(folder=folder, node=node))
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "port": 10260 + number,
        "healthzPort": 0,
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "featureGates": {"KubeletInUserNamespace": True},
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failCgroupV1": False,
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "maxOpenFiles": 4096,
        "makeIPTablesUtilChains": False,
        "localStorageCapacityIsolation": False,
        "evictionHard": {"memory.available": "1Mi"},
        "volumePluginDir": "/run/plugins",
        "resolvConf": "",
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
    }
    write_json(node / "kubelet.json", kubelet)


def make(version, kind, name, annotations=None, **fields):
    metadata = {"name": name, "annotations": annotations}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}


def volume(state, node, number):
    (path := state / f"volumes/{node}-{number}").mkdir(parents=True)
    term = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    spec = {
        "capacity": {"storage": "100Gi"},
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "local",
        "local": {"path": str(path)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
    }
    return make("v1", "PersistentVolume", path.name, spec=spec)


def objects(state):
    storage = make(
        *("storage.k8s.io/v1", "StorageClass", "local"),
        {"storageclass.kubernetes.io/is-default-class": "true"},
        provisioner="kubernetes.io/no-provisioner",
        volumeBindingMode="WaitForFirstConsumer",
    )
    metrics = make(
        "v1", "Service", "metrics", spec={"type": "ExternalName", "externalName": "localhost"}
    )
    metrics["metadata"]["namespace"] = "kube-system"
    api = {
        **{"group": "metrics.k8s.io", "version": "v1beta1", "insecureSkipTLSVerify": True},
        **{"groupPriorityMinimum": 100, "versionPriority": 100},
        "service": {"namespace": "kube-system", "name": "metrics", "port": 4443},
    }
    return [
        *(storage, metrics),
        make("apiregistration.k8s.io/v1", "APIService", "v1beta1.metrics.k8s.io", spec=api),
        *(volume(state, node, n) for node in ("node1", "node2") for n in range(NUM_VOLUMES)),
    ]


def main(folder):
    state = folder / "state"
    programs = folder / "debian/usr/bin"
    token = secrets.token_hex(16)
    server = {"server": f"https://{ADDRESS}:6443", "certificate-authority": "certs/apiserver.crt"}
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    write_json(state / "kubeconfig", {"apiVersion": "v1", "kind": "Config", **kubeconfig})
    (state / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    # The cgroups are read-only, which runc accepts only in this mode.
    (state / "rootless-runc").write_text('#!/bin/sh\nexec runc --rootless=true "$@"\n')
    (state / "rootless-runc").chmod(0o755)
    pause = {"pause": (programs / "catatonit").read_bytes()}
    (state / "pause.tar").write_bytes(image("localhost/pause:1", pause, Cmd=["/pause", "-P"]))
    (state / "coterie.tar").write_bytes(coterie_image(programs))
    write_json(state / "container.json", container_spec())
    listed = {"apiVersion": "v1", "kind": "List", "items": objects(state)}
    write_json(state / "objects.json", listed)
    for number in (1, 2):
        write_node(folder, number)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
