"""Groups the commands and options in the help, with the everyday ones first."""

from __future__ import annotations

from collections.abc import Sequence

# The commands of each section of `coterie --help`, in the order in which they are listed.
COMMANDS_BY_SECTION = {
    "Train": ("demo", "init", "train", "finetune", "run", "stop", "resume", "examples"),
    "Use a trained model": ("predict", "chat", "serve", "export", "evaluate"),
    "Inspect runs": (
        "runs",
        "dashboard",
        "top",
        "logs",
        "plot",
        "explain",
        "track",
        "audit",
        "graph",
        "privacy",
    ),
    "Train on several machines": ("up", "join", "pause", "pairings", "federate", "doctor", "cache"),
    "Queue jobs": ("pool", "submit", "queue", "trials", "wait", "cancel", "priority"),
    "Plan a cluster": ("plan", "simulate", "place"),
    "Deploy and configure": ("deploy", "keys", "health", "schema"),
}
SECTIONS = {name: section for section, names in COMMANDS_BY_SECTION.items() for name in names}

EVERYDAY = "Options"
OTHERS = "More options"
_TRAINING = {
    "Several agents": "agents device strategy exact ranks script-mode restore-from stages memory "
    "speeds",
    "Other machines": "invite listen share-data keep-samples backup-on no-encrypt key-minutes keys",
    "Ray": "engine ray-address input env secret",
    "Resuming": "resume resume-from continue",
}
_DATA = (
    "label ignore objective missing date-order encoding model validation split-by-time "
    "split-by-group forecast series known gaps categorical"
)
_LOADING = {"Loading the model": "step device model use"}
_LARGE = {"Large models": "agents memory stages bits context"}
_MACHINES = {"Several machines": "agents invite listen keys engine ray-address"}
_SPECULATION = {"Speculative decoding": "speculation draft"}
_OUTPUT = {"Output": "dashboard runs json plain help"}

# An option is in the first section that names it. Commands with few options have one section.
OPTION_SECTIONS = {
    "train": {
        EVERYDAY: "epochs agents device invite resume from name set dry-run",
        "Training": "steps batch lr seed",
        "Tables and images": _DATA,
        **_TRAINING,
    },
    "finetune": {
        EVERYDAY: "name epochs lora bits agents invite resume from dry-run",
        "Training": "steps batch lr full full-modules max-length seed compare trust-remote-code "
        "set",
        "Data": "validation encoding columns label objective keep ignore system-prompt "
        "template-option",
        "Rewards and teachers": "reward tool teacher teacher-bits group-size max-new-tokens "
        "temperature kl-penalty skip-cut-off",
        "Federated learning": "guests rounds",
        "Calls of rewards and tools": "reward-weight call-timeout call-threads",
        **_TRAINING,
    },
    "run": {
        EVERYDAY: "agents invite exact resume from name epochs alone set",
        "Training": "seed",
        "Files and variables for other machines": "input env secret",
        **_TRAINING,
    },
    "up": {
        EVERYDAY: "wait listen ship agents resume from name epochs set",
        "Training": "seed",
        **_TRAINING,
    },
    "federate": {EVERYDAY: "simulate device invite resume from set", **_TRAINING},
    "join": {
        EVERYDAY: "at key accept-code name stay wait",
        "This machine": "device all-gpus memory threads yield-above pause-when root allow only",
        "Federated learning": "data yes edge",
    },
    "submit": {
        EVERYDAY: "priority name after min-devices max-devices resumable time-limit",
        "Other machines": "on input env secret remember",
        "Sweeps": "sweep trials best score-file",
    },
    "pool add": {
        EVERYDAY: "name python folder env",
        "Limits": "memory threads yield-above pause-when",
        "Rented machines": "rented when-idle idle-minutes",
    },
    "init": {
        EVERYDAY: "kind task set schema",
        "Tables and images": _DATA,
    },
    "predict": {
        EVERYDAY: "out id outputs probabilities resume max-errors encoding",
        "Language models": "max-new-tokens temperature top-p seed schema bits memory stages",
        **_MACHINES,
        **_LOADING,
    },
    "export": {EVERYDAY: "to out merge", **_LOADING},
    "evaluate": {
        EVERYDAY: "label encoding task",
        "Language models": "reward tool max-new-tokens loss columns ignore out",
        "Policies": "episodes render seed",
        **_MACHINES,
        **_LOADING,
    },
    "chat": {
        EVERYDAY: "image document system-prompt temperature max-new-tokens seed",
        **_LOADING,
        **_LARGE,
        **_SPECULATION,
    },
    "serve": {
        EVERYDAY: "port grpc-port host name replicas invite wait",
        **_LOADING,
        **_LARGE,
        **_SPECULATION,
        "Security": "token-file allow-origin tls-cert tls-key",
        "Limits": "max-batch max-body-mb max-wait-s",
        "Other machines": "listen ship keys engine ray-address",
    },
    "plan": {
        EVERYDAY: "cluster measure serve budget epsilon set",
        "Language models": "model agents memory stages bits full batch max-length",
    },
    "deploy kubernetes": {
        EVERYDAY: "out agents gpu serve name namespace using set force",
        "Resources": "memory cpus checkpoint-size storage-class shared-volume",
        "Scheduling": "wait toleration node-selector priority-class runtime-class",
        "Code and data": "image pull-secret code data store-secret secret",
        "Serving": "replicas max-replicas scale-on-requests grpc weights step model use",
        "KubeRay and KubeEdge": "keep-cluster address guest-data",
    },
    "deploy slurm": {
        EVERYDAY: "nodes gpus minutes out set force",
        "Resources": "memory cpus checkpoint-size sbatch",
    },
}


def group_options(command: str, options: Sequence[str]) -> dict[str, list[str]]:
    """Return a command's options by section, in the order in which the help lists them.

    >>> group_options("predict", ["--step", "--json", "--out"])
    {'Options': ['--out'], 'Loading the model': ['--step'], 'Output': ['--json']}
    """
    if command not in OPTION_SECTIONS:
        return {EVERYDAY: [*options]}
    sections = {}
    others = [*options]
    for title, names in {**OPTION_SECTIONS[command], **_OUTPUT}.items():
        sections[title] = [f"--{name}" for name in names.split() if f"--{name}" in others]
        others = [option for option in others if option not in sections[title]]
    return {title: found for title, found in {**sections, OTHERS: others}.items() if found}
