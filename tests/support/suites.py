"""The paths that each session of noxfile.py tests. The session `core` has all other tests."""

# Decisions and small units, which `make test` runs.
UNIT = [
    "tests/capacity",
    "tests/cli",
    "tests/combine",
    "tests/config",
    "tests/data",
    "tests/knowledge",
    "tests/llm",
    "tests/machine",
    "tests/monitor",
    "tests/planner",
    "tests/rounds/coordinator",
    "tests/runs",
    "tests/scripts/ranks/coordinator",
    "tests/separate/coordinator",
    "tests/split/planning",
    "tests/sync",
    "tests/training",
]

# These suites need other software. tests/conftest.py gives their tests the marker `system`.
SYSTEM = {
    "applications": ["tests/clients/test_applications.py"],
    "arm": ["tests/systems/test_arm.py"],
    "clients": ["tests/clients"],
    "containers": ["tests/containers"],
    "flower": ["tests/test_flower.py"],
    "grpc": ["tests/grpc_clients"],
    "kubernetes": ["tests/systems/test_kubernetes.py"],
    "ray": [
        "tests/e2e/test_ray.py",
        "tests/e2e/test_ray_nodes.py",
        "tests/e2e/test_spark.py",
        "tests/faults/test_ray.py",
        "tests/faults/test_ray_pool.py",
        "tests/faults/test_split_ray.py",
    ],
    "simulators": ["tests/simulators"],
    "slurm": ["tests/systems/test_slurm.py"],
    "trackers": ["tests/libraries/test_trackers.py"],
    "trainers": ["tests/libraries/test_liger_and_unsloth.py"],
    "unity": ["tests/unity"],
    "wine": [
        "tests/systems/test_wine.py",
        "tests/systems/test_wine_notifications.py",
        "tests/systems/test_wine_pool.py",
    ],
}

SUITES = {
    "unit": UNIT,
    "core": ["tests"],
    "libraries": ["tests/libraries", "tests/laws/test_library_loops.py"],
    "gpu": ["tests/gpu"],
    **SYSTEM,
}


def pytest_arguments(suite):
    """Select the paths of a suite, without those inside them that belong to another suite."""
    folders = tuple(f"{path}/" for path in SUITES[suite])
    inner = [path for paths in SUITES.values() for path in paths if path.startswith(folders)]
    return [*SUITES[suite], *(f"--ignore={path}" for path in inner)]
