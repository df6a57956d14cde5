"""Chooses the vector instructions of this CPU, and compiles LLVM's assembly language for it."""

from __future__ import annotations

import functools
import platform
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

VNNI = "vnni"
AVX2 = "avx2"
DOTPROD = "dotprod"
NEON = "neon"

_engines: list[object] = []  # They own the machine code, whose addresses any thread may hold.


class Processor(NamedTuple):
    """What the kernels need to know about a CPU."""

    lanes: int  # the float32 values in a register
    dot: str  # the instructions that multiply bytes
    num_registers: int
    features: str


@functools.cache
def this_processor() -> Processor:
    """Describe this CPU, or raise an error if the kernels cannot run on it."""
    features = _host_features()
    flags = ",".join(f"{'+' if has else '-'}{name}" for name, has in features.items())
    if _is_arm():
        return Processor(4, DOTPROD if features.get("dotprod") else NEON, 32, flags)
    if not all(map(features.get, ("avx2", "fma", "f16c"))):
        raise ValueError("this CPU lacks AVX2")
    if all(map(features.get, ("avx512bw", "avx512vl"))):
        return Processor(16, VNNI if features.get("avx512vnni") else AVX2, 32, flags)
    return Processor(8, VNNI if features.get("avxvnni") else AVX2, 16, flags)


def machine_code(text: str, name: str, processor: Processor) -> int:
    """Compile a module, and return the address of a function, which stays valid."""
    llvm = _llvm()
    target = llvm.Target.from_triple(llvm.get_process_triple())
    # The name of an ARM core implies features, such as SVE, that its system may have switched off.
    model = "generic" if _is_arm() else llvm.get_host_cpu_name()
    machine = target.create_target_machine(model, processor.features, jit=True)
    module = llvm.parse_assembly(text)
    module.triple = llvm.get_process_triple()
    module.data_layout = str(machine.target_data)
    module.verify()
    # The kernels are vectorized already, so it is enough to move their variables into registers.
    passes = llvm.create_new_module_pass_manager()
    passes.add_sroa_pass()
    passes.run(module, llvm.create_pass_builder(machine, llvm.create_pipeline_tuning_options()))
    engine = llvm.create_mcjit_compiler(module, machine)
    engine.finalize_object()
    _engines.append(engine)
    return int(engine.get_function_address(name))


def _host_features() -> dict[str, bool]:
    if not _is_arm():
        return dict(_llvm().get_host_cpu_features())
    with suppress(OSError):  # LLVM does not list this feature.
        return {"dotprod": "asimddp" in Path("/proc/cpuinfo").read_text().split()}
    return {"dotprod": sys.platform == "darwin"}


def _is_arm() -> bool:
    return platform.machine().lower() in ("arm64", "aarch64")


@functools.cache
def _llvm() -> Any:
    from llvmlite import binding

    binding.check_jit_execution()  # Where SELinux forbids generated code, running it would crash.
    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    return binding
