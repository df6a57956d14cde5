"""A `task` section of each kind, with its main variants."""

DATASETS = {"model": "m:net", "train": "m:train", "test": "m:test"}
POLICY = {"kind": "reinforcement", "environment": "CartPole-v1"}
MULTI = {"kind": "multi", "trunk": "m:trunk", "tasks": {"a": DATASETS, "b": DATASETS}}
TEXTS = {"kind": "table", "label": "y", "columns": [{"name": "x", "type": "text"}]}
IMAGES = {"kind": "images", "train": "photos", "classes": ["cat", "dog"]}
CHATS = {"kind": "language_model", "model": "org/base", "train": "a.txt"}
TASKS = {
    **{
        kind: {"kind": kind, **DATASETS}
        for kind in ("supervised", "autoencoder", "contrastive", "clusters", "prototypes")
    },
    "lightning": {"kind": "lightning", **DATASETS},
    "blocks": {**DATASETS, "blocks": "layers"},
    "multi": MULTI,
    "multi-owners": {**MULTI, "place": "auto"},
    "separate": {"kind": "separate", "tasks": {"a": DATASETS, "b": {**DATASETS, "agents": 2}}},
    "policies": {"kind": "separate", "tasks": {"a": POLICY, "b": POLICY}},
    "reinforcement": POLICY,
    "own-environment": {**POLICY, "environment": "m:Maze", "model": "m:net"},
    "table": {**TEXTS, "train": ["a.txt", "b.txt"]},
    "table-pretrained": {**TEXTS, "train": "a.txt", "test": "b.txt", "pretrained": "org/bert"},
    "images": IMAGES,
    "images-own": {**IMAGES, "model": "m:net", "test": "others"},
    "images-timm": {**IMAGES, "pretrained": "resnet18", "revision": "v1"},
    "seq2seq": {"kind": "seq2seq", "pretrained": "org/t5", "train": ["a.txt", "b.txt"]},
    "detection": {
        "kind": "detection",
        "pretrained": "o/detr",
        "train": ".",
        "annotations": "b.txt",
    },
    "language_model": CHATS,
    "full": {**CHATS, "lora": None, "validation": 0.1, "trust_remote_code": True},
    "quantized": {**CHATS, "bits": 4, "revision": "v1", "adapter": "start", "validation": "b.txt"},
    "distillation": {**CHATS, "distillation": {"teacher": "org/big", "teacher_adapter": "tuned"}},
}
