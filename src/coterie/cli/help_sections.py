"""Groups the commands and options in the help, with the everyday ones first."""

from __future__ import annotations

from collections.abc import Sequence

# `coterie --help` describes these commands, and only names the others.
EVERYDAY_COMMANDS = (
    *("demo", "run", "finetune", "train", "join", "pool"),
    *("submit", "queue", "runs", "predict", "serve", "doctor"),
)
COMMANDS_BY_SECTION = {
    "Training": ("demo", "init", "train", "finetune", "run", "stop", "resume", "examples"),
    "Inference": ("predict", "chat", "serve", "export", "evaluate"),
    "Runs": (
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
    "Machines": ("up", "join", "pause", "pairings", "federate", "doctor", "cache"),
    "Queue": ("pool", "submit", "queue", "trials", "wait", "cancel", "priority"),
    "Planning": ("plan", "simulate", "place"),
    "Deployment": ("deploy", "keys", "health", "schema"),
}

EVERYDAY = "Options"
OTHERS = "More options"
_TRAINING = {
    "Several agents": "agents device strategy exact ranks script-mode restore-from stages memory "
    "speeds",
    "Other machines": "invite listen share-data keep-samples backup-on no-encrypt key-minutes keys",
    "Ray": "engine ray-address input env secret",
    "Earlier runs": "resume resume-from continue from",
}
_DATA = (
    "label ignore objective missing date-order encoding model validation split-by-time "
    "split-by-group forecast series known gaps categorical"
)
_LOADING = {"Loading the model": "step device model use"}
_LARGE = {"Large models": "agents memory stages bits context"}
_MACHINES = {"Several machines": "agents invite listen keys engine ray-address"}
_SPECULATION = {"Speculative decoding": "speculation draft"}
_OUTPUT = {"Output": "dashboard runs json plain"}

# An option is in the first section that names it. `--help` shows only the section EVERYDAY, which
# is the only one of a command that is not listed here.
OPTION_SECTIONS = {
    "train": {
        EVERYDAY: "label model forecast epochs name agents invite resume set dry-run",
        "Training": "steps batch lr seed",
        "Tables and images": _DATA,
        **_TRAINING,
    },
    "finetune": {
        EVERYDAY: "name epochs lr bits label reward stages invite resume dry-run",
        "Training": "steps batch lora full full-modules max-length seed compare "
        "trust-remote-code set",
        "Data": "validation encoding columns objective keep ignore system-prompt template-option",
        "Rewards and teachers": "tool teacher teacher-bits group-size max-new-tokens "
        "temperature kl-penalty skip-cut-off",
        "Federated learning": "guests rounds",
        "Calls of rewards and tools": "reward-weight call-timeout call-threads",
        **_TRAINING,
    },
    "run": {
        EVERYDAY: "invite agents device exact input env secret name resume set",
        "Training": "epochs seed alone",
        **_TRAINING,
    },
    "up": {
        EVERYDAY: "wait listen ship agents resume name epochs set",
        "Training": "seed",
        **_TRAINING,
    },
    "federate": {EVERYDAY: "simulate device invite resume set", **_TRAINING},
    "join": {
        EVERYDAY: "accept-code name stay device all-gpus memory at key data",
        "This machine": "wait threads yield-above pause-when root allow only",
        "Federated learning": "yes edge",
    },
    "submit": {
        EVERYDAY: "name priority after time-limit input env secret sweep",
        "Scheduling": "min-devices max-devices resumable on remember",
        "Sweeps": "trials best score-file",
    },
    "pool add": {
        EVERYDAY: "name python folder env",
        "Limits": "memory threads yield-above pause-when",
        "Rented machines": "rented when-idle idle-minutes",
    },
    "init": {
        EVERYDAY: "kind task label model set schema",
        "Tables and images": _DATA,
    },
    "predict": {
        EVERYDAY: "out id outputs probabilities max-new-tokens max-errors encoding device invite "
        "resume",
        "Language models": "temperature top-p seed schema bits memory stages",
        **_MACHINES,
        **_LOADING,
    },
    "export": {EVERYDAY: "to out merge step", **_LOADING},
    "evaluate": {
        EVERYDAY: "label encoding task reward episodes step device",
        "Language models": "tool max-new-tokens loss columns ignore out",
        "Policies": "render seed",
        **_MACHINES,
        **_LOADING,
    },
    "chat": {
        EVERYDAY: "image document system-prompt temperature max-new-tokens seed bits device",
        **_LOADING,
        **_LARGE,
        **_SPECULATION,
    },
    "serve": {
        EVERYDAY: "port host token-file name replicas device bits stages invite",
        **_LOADING,
        **_LARGE,
        **_SPECULATION,
        "Network": "grpc-port allow-origin tls-cert tls-key",
        "Limits": "max-batch max-body-mb max-wait-s",
        "Other machines": "wait listen ship keys engine ray-address",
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
