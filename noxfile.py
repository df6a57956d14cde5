"""The test suites, each in the environment that it needs. CONTRIBUTING.md shows the commands.

Run nox from `.venv`, which `make setup` creates. Arguments after `--` go to pytest.
"""

import os
import runpy
import site
import sys
from pathlib import Path

import nox

pytest_arguments = runpy.run_path("tests/support/suites.py")["pytest_arguments"]

nox.options.sessions = ["unit", "core", "libraries", "gpu"]
nox.options.default_venv_backend = "venv"
nox.options.reuse_venv = "yes"
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Each process would compile torch again.

PINS = ("-c", "constraints.txt", "-c", "constraints-libraries.txt")
# A later `-m` replaces this one, as in `nox -- -m slow`.
NOT_SLOW = ("-m", "not slow")
PARALLEL = ("-n", "auto", "--dist", "worksteal")
# The tests of a file may share a run, or the state of the emulated GPU.
PARALLEL_BY_FILE = ("-n", "auto", "--dist", "loadfile")
WITHOUT_NETWORK = ("sh", "tests/support/without_network.sh")


def run_tests(session: nox.Session, *options: str, wrapper: tuple[str, ...] = ()) -> None:
    """Run pytest on the session's suite. `wrapper` is a command that starts it."""
    python = f"{session.bin}/python" if session.venv_backend != "none" else sys.executable
    report = ("-q", "-rfEs", "--durations=15", "--durations-min=1")
    arguments = (*pytest_arguments(session.name), *report, *options, *session.posargs)
    session.run(*wrapper, python, "-m", "pytest", *arguments, external=True)


def end_hangs(limit_s: int) -> tuple[str, ...]:
    """Return the options with which a test that hangs prints its stacks and fails."""
    return "-o", f"faulthandler_timeout={limit_s}", "-o", "faulthandler_exit_on_timeout=true"


def extend_base(session: nox.Session) -> None:
    """Let the session see the packages of `.venv`, which saves installing torch again."""
    [packages] = Path(session.virtualenv.location).glob("lib/python*/site-packages")
    line = f"import site; site.addsitedir({site.getsitepackages()[0]!r})\n"
    (packages / "base.pth").write_text(line, "utf-8")
    session.install("-c", "constraints.txt", "setuptools")


def install_extras(session: nox.Session, extras: str, *packages: str) -> None:
    extend_base(session)
    session.install("--no-build-isolation", *PINS, "-e", f".[{extras}]", *packages)


def own_environment(session: nox.Session, name: str, requirements: str) -> Path:
    """Install packages whose pins conflict with ours into a separate environment, and return it."""
    folder = Path(session.virtualenv.location, name).resolve()
    session.run_install("python", "-m", "venv", folder)
    pip = (folder / "bin/python", "-m", "pip", "install", "--quiet")
    session.run_install(*pip, "-r", requirements, external=True)
    return folder


def torch_pin() -> str:
    pins = Path("constraints.txt").read_text("utf-8").splitlines()
    return next(pin for pin in pins if pin.startswith("torch=="))


def install_libraries(session: nox.Session) -> None:
    install_extras(session, "libraries")
    session.env.update(KERAS_BACKEND="torch", HF_HUB_OFFLINE="1")


# -- The tests of every change, and their slow cases -----------------------------------------------


@nox.session(python=False)
def unit(session: nox.Session) -> None:
    """Decisions and small units, as in `make test`."""
    run_tests(session, *NOT_SLOW, *PARALLEL, *end_hangs(120))


@nox.session(python=False)
def core(session: nox.Session) -> None:
    """Simulated runs, real processes, links and failures, without the optional libraries."""
    run_tests(session, *NOT_SLOW, *PARALLEL_BY_FILE, *end_hangs(1200))


@nox.session
def libraries(session: nox.Session) -> None:
    """Transformers, PEFT, TRL, sentence-transformers, Keras and Lightning."""
    install_libraries(session)
    run_tests(session, *NOT_SLOW, *PARALLEL, *end_hangs(1200))


@nox.session
def gpu(session: nox.Session) -> None:
    """Jobs, scripts, fine-tuning and serving on an emulated GPU."""
    install_libraries(session)
    run_tests(session, *NOT_SLOW, *PARALLEL_BY_FILE, *end_hangs(1200))


# -- System suites ---------------------------------------------------------------------------------


@nox.session(tags=["system"])
def ray(session: nox.Session) -> None:
    """Ray and Spark, in a network namespace without a route out."""
    # Spark takes half a gigabyte, and has no smoke test.
    spark = () if "smoke" in session.posargs else ("pyspark",)
    install_extras(session, "ray,llm", "accelerate", *spark)
    session.env["WARM_START"] = "off"
    run_tests(session, wrapper=WITHOUT_NETWORK)


@nox.session(tags=["system"])
def trackers(session: nox.Session) -> None:
    """MLflow, TensorBoard, Trackio and Weights & Biases."""
    install_extras(session, "track", "ipykernel", "nbclient")
    session.env["HF_HUB_OFFLINE"] = "1"
    run_tests(session)


@nox.session(tags=["system"])
def clients(session: nox.Session) -> None:
    """Client libraries. CLIENTS_SERVE="MODEL [OPTIONS]" replaces the tiny model with a real one."""
    extend_base(session)
    session.install(
        *(*PINS, "-c", "constraints-clients.txt"),
        *("-e", ".[llm]", "anthropic", "langchain", "langchain-openai"),
        *("openai-agents", "pydantic-ai-slim[openai]"),
    )
    if "smoke" not in session.posargs:  # lm-eval has no smoke test.
        # It needs chardet 6, and Coterie needs version 7.
        folder = own_environment(session, "lm-eval", "tests/clients/lm_eval.txt")
        session.env["LM_EVAL_PYTHON"] = str(folder / "bin/python")
    run_tests(session)


@nox.session(tags=["system"])
def applications(session: nox.Session) -> None:
    """Codex, opencode and LiteLLM, in a network namespace without a route out."""
    install_libraries(session)
    # LiteLLM's pins conflict with ours, so the applications have an environment of their own.
    folder = own_environment(session, "applications", "tests/clients/litellm.txt")
    npm = ("npm", "install", "--prefix", folder, "--no-audit", "--no-fund", "--ignore-scripts")
    session.run_install(*npm, "@openai/codex@0.182.0", "opencode-ai@1.19.6", external=True)
    session.run_install("node", folder / "node_modules/opencode-ai/postinstall.mjs", external=True)
    session.env.update(APPLICATIONS=str(folder), WARM_START="off")
    run_tests(session, wrapper=WITHOUT_NETWORK)


@nox.session(tags=["system"])
def grpc(session: nox.Session) -> None:
    """The gRPC clients of Triton and TensorFlow Serving, which pin other versions of protobuf."""
    extend_base(session)
    clients = ("tensorflow-cpu==2.22.1", "tritonclient[grpc]==2.76.0")
    session.install("--no-compile", *clients, "numpy<2.6")  # TensorFlow fails to import with 2.6.
    # Its dependencies would install a second TensorFlow.
    session.install("--no-deps", "tensorflow-serving-api==2.22.0")
    session.env["WARM_START"] = "off"
    run_tests(session)


@nox.session(tags=["system"])
def flower(session: nox.Session) -> None:
    """Flower's own servers."""
    extend_base(session)
    # Flower pins other versions of uvicorn and other libraries, so only the pin of torch applies.
    session.install(torch_pin(), "flwr==1.47.0", "-e", ".[flower]")
    run_tests(session)


@nox.session(tags=["system"])
def trainers(session: nox.Session) -> None:
    """Liger and Unsloth, and scripts under the older transformers and TRL that Unsloth needs."""
    extend_base(session)
    peers = ("liger-kernel==0.8.7", "unsloth==2026.10.9", "unsloth-zoo==2027.1.1")
    session.install(torch_pin(), *peers, "-e", ".")
    # These packages load only beside the CUDA build of PyTorch, and the tests do not need them.
    session.run_install("python", "-m", "pip", "uninstall", "--yes", "torchvision", "xformers")
    flags = ("HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY", "TRITON_INTERPRET")
    flags += ("UNSLOTH_DISABLE_STATISTICS", "UNSLOTH_FORCE_CPU")
    session.env.update(dict.fromkeys(flags, "1"))
    # Unsloth would write the code that it generates into the repository.
    session.env["UNSLOTH_COMPILE_LOCATION"] = os.path.abspath(session.create_tmp())
    # On a CPU, this TRL needs Triton's interpreter, in which sixty steps of DPO take minutes.
    too_long = "test_an_agent_that_returns_to_dpo_receives_the_moving_reference_model"
    scripts = ("tests/libraries/test_fast_trainers.py", "tests/libraries/test_trl.py")
    run_tests(session, *scripts, f"--deselect=tests/libraries/test_trl.py::{too_long}")


@nox.session(tags=["system"])
def unity(session: nox.Session) -> None:
    """ML-Agents, in a network namespace that keeps it from downloading its registry."""
    extend_base(session)
    session.install("-c", "constraints.txt", "grpcio", "gym", "pettingzoo", "pillow", "protobuf")
    session.install("--no-deps", "--ignore-requires-python", "mlagents-envs==1.1.0")
    session.env["WARM_START"] = "off"
    run_tests(session, wrapper=WITHOUT_NETWORK)


@nox.session(tags=["system"])
def simulators(session: nox.Session) -> None:
    """Real environments for reinforcement learning. Its benchmarks use this environment too."""
    extend_base(session)
    session.install("-c", "constraints.txt", "-r", "tests/simulators/requirements.txt")
    session.env["WARM_START"] = "off"
    run_tests(session)


@nox.session(tags=["system"])
def containers(session: nox.Session) -> None:
    """The image, compose.yaml and generated pods, run with podman."""
    install_extras(session, "libraries", "podman-compose==1.6.0")
    session.env["CONTAINERS_CONF"] = os.path.abspath("tests/containers/containers.conf")
    session.env["COTERIE_IMAGE"] = "localhost/coterie-test"
    session.run("sh", "tests/containers/build_image.sh", external=True)
    run_tests(session)


@nox.session(tags=["system"])
def kubernetes(session: nox.Session) -> None:
    """Two real kubelets, in namespaces without a route out."""
    install_extras(session, "libraries")
    session.env["WARM_START"] = "off"
    run_tests(session, wrapper=("tests/systems/kubernetes.sh", "test"))


@nox.session(tags=["system"])
def slurm(session: nox.Session) -> None:
    """Debian's Slurm with two nodes, in namespaces without a route out."""
    install_libraries(session)
    session.env["WARM_START"] = "off"
    run_tests(session, wrapper=("tests/systems/slurm.sh",))


@nox.session(tags=["system"])
def wine(session: nox.Session) -> None:
    """Windows' own Python and wheels, under Wine."""
    install_libraries(session)
    run_tests(session, wrapper=("tests/systems/wine.sh",))


@nox.session(tags=["system"])
def arm(session: nox.Session) -> None:
    """Python and the wheels for 64-bit ARM, under qemu-user."""
    install_libraries(session)
    run_tests(session, wrapper=("tests/systems/arm.sh",))


@nox.session(python=False, tags=["system"])
def oldest(session: nox.Session) -> None:
    """The oldest Python, and each library at its lower bound."""
    session.run(sys.executable, ".ci/versions", "oldest", *session.posargs)


@nox.session(python=False, tags=["system"])
def newest(session: nox.Session) -> None:
    """The newest Python and libraries."""
    session.run(sys.executable, ".ci/versions", "newest", *session.posargs)


# -- Benchmarks ------------------------------------------------------------------------------------


@nox.session
def torchft(session: nox.Session) -> None:
    """Only installs the peer of `make bench-headline`."""
    extend_base(session)
    session.install("-r", "benchmarks/requirements-torchft.txt")
