"""What can be checked of the images without podman; tests/containers runs them."""

import shlex
from pathlib import Path

import typer
import yaml

from coterie.cli import app

ROOT = Path(__file__).parents[2]


def test_the_images_differ_only_in_their_torch_and_in_what_triton_needs():
    def common(text):
        differing = ("#", "ARG TORCH_INDEX", "ENV NVIDIA")
        return [line for line in text.splitlines() if not line.startswith(differing)]

    cpu, cuda = ((ROOT / name).read_text() for name in ("Containerfile", "Containerfile.cuda"))
    assert common(cpu.replace(" wget \\", " wget gcc libc6-dev \\")) == common(cuda)


def test_the_images_have_the_python_of_the_pins():
    version = (ROOT / ".python-version").read_text().strip()
    assert f"/python:{version}-slim\n" in (ROOT / "Containerfile").read_text()


def test_compose_has_commands_of_this_version():
    commands = typer.main.get_command(app).commands
    for service in yaml.safe_load((ROOT / "compose.yaml").read_text())["services"].values():
        name, *words = shlex.split(service["command"])
        commands[name].make_context(name, words)  # raises for what it does not know
