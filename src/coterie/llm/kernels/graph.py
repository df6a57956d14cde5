"""Builds a graph of ONNX operators from tensors, and compiles it into a session."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from coterie.data.pretrained.model_cache import cache_folder
from coterie.machine.mapped_files import file_backed
from coterie.machine.onnx_runtime import import_onnxruntime

CONTRIB = "com.microsoft"
OPSET = 23
IR_VERSION = 11
# Each session has its own threads, because a shared pool would break the program's other sessions.
MAX_THREADS = 16
INLINE_BYTES = 256  # Shape inference can read only the constants inside the graph.

Run = Callable[[], None]
Branch = Callable[[], Sequence[str]]


class Graph:
    """A graph under construction, whose values are known by their names."""

    def __init__(self, **inputs: torch.dtype) -> None:
        import onnx

        self._onnx: Any = onnx
        self._inputs = [self._declare(name, dtype) for name, dtype in inputs.items()]
        self._names = (f"v{number}" for number in itertools.count())
        self._nodes: list[Any] = []
        self._constants: dict[str, Tensor] = {}
        self._paged: dict[str, Tensor] = {}

    def constant(self, values: Tensor, *, is_paged: bool = False) -> str:
        """Add a constant. A paged one takes memory only if a kernel reads it after compilation."""
        name = next(self._names)
        self._constants[name] = values = values.detach().contiguous()
        if is_paged and values.nbytes > INLINE_BYTES:
            self._paged[name] = values
        return name

    def op(self, kind: str, *inputs: str | Tensor, **attributes: Any) -> str:
        """Add an operator, and return its output. Tensors become constants."""
        return self.multi_op(1, kind, *inputs, **attributes)[0]

    def multi_op(
        self, num_outputs: int, kind: str, *inputs: str | Tensor, **attributes: Any
    ) -> list[str]:
        """Add an operator that has several outputs, and return them."""
        names = [each if isinstance(each, str) else self.constant(each) for each in inputs]
        outputs = [next(self._names) for _ in range(num_outputs)]
        self._nodes.append(self._onnx.helper.make_node(kind, names, outputs, **attributes))
        return outputs

    def choose(self, condition: str, then: Branch, otherwise: Branch) -> list[str]:
        """Add two branches, of which only one runs, and return their common outputs.

        Do not nest them, because the runtime does not pack the weights of an inner branch.
        """
        first, second = self._branch(then), self._branch(otherwise)
        num_outputs = len(first.output)
        return self.multi_op(num_outputs, "If", condition, then_branch=first, else_branch=second)

    def compile(self, outputs: Sequence[str], num_threads: int | None = None) -> Session:
        """Pack the weights, and return a session. By default, it has as many threads as torch."""
        runtime = import_onnxruntime()
        helper = self._onnx.helper
        constants = [self._describe(name, each) for name, each in self._constants.items()]
        declared = [*map(self._declare, outputs)]
        graph = helper.make_graph(self._nodes, "graph", self._inputs, declared, constants)
        opsets = [helper.make_opsetid("", OPSET), helper.make_opsetid(CONTRIB, 1)]
        model = helper.make_model(graph, ir_version=IR_VERSION, opset_imports=opsets)
        options = _options(min(num_threads or torch.get_num_threads(), MAX_THREADS))
        large = {
            n: _shared(each) for n, each in self._constants.items() if each.nbytes > INLINE_BYTES
        }
        options.add_external_initializers([*large], [*large.values()])  # The session copies them.
        paged = [*map(_shared, file_backed([*self._paged.values()], cache_folder()))]
        for name, each in zip(self._paged, paged, strict=True):
            options.add_initializer(name, each)
        session = runtime.InferenceSession(
            model.SerializeToString(), options, ["CPUExecutionProvider"], enable_fallback=False
        )
        return Session(session, paged)

    def _branch(self, build: Branch) -> Any:
        outer, self._nodes = self._nodes, []
        outputs = [*map(self._declare, build())]
        nodes, self._nodes = self._nodes, outer
        return self._onnx.helper.make_graph(nodes, next(self._names), [], outputs)

    def _declare(self, name: str, dtype: torch.dtype = torch.float32) -> Any:
        return self._onnx.helper.make_tensor_value_info(name, self._type(dtype), None)

    def _describe(self, name: str, values: Tensor) -> Any:
        if values.nbytes <= INLINE_BYTES:
            return self._onnx.numpy_helper.from_array(values.numpy(), name)
        proto = self._onnx.TensorProto(
            name=name, data_type=self._type(values.dtype), dims=values.shape
        )
        proto.data_location = proto.EXTERNAL
        proto.external_data.add(key="location", value="memory")
        return proto

    def _type(self, dtype: torch.dtype) -> Any:
        return self._onnx.helper.np_dtype_to_tensor_dtype(_numpy_type(dtype))


class Session:
    """A compiled graph, which several threads may run at once."""

    def __init__(self, session: Any, borrowed: Sequence[Any]) -> None:
        self._session = session
        self._borrowed = borrowed

    def run(self, output: str, inputs: Mapping[str, Any]) -> Tensor:
        """Compute one output from NumPy arrays."""
        return torch.from_numpy(self._session.run([output], inputs)[0])

    def bind(self, outputs: Mapping[str, Tensor], inputs: Mapping[str, Tensor]) -> Run:
        """Return a function that computes in the memory of some tensors, which must outlive it."""
        binding = self._session.io_binding()
        for bind, tensors in ((binding.bind_input, inputs), (binding.bind_output, outputs)):
            for name, each in tensors.items():
                assert each.is_contiguous()
                bind(name, "cpu", 0, _numpy_type(each.dtype), each.shape, each.data_ptr())
        return functools.partial(self._session.run_with_iobinding, binding)


def _shared(values: Tensor) -> Any:
    return import_onnxruntime().OrtValue.ortvalue_from_numpy(values.numpy())


@functools.cache
def _numpy_type(dtype: torch.dtype) -> Any:
    return torch.empty(0, dtype=dtype).numpy().dtype


def _options(num_threads: int) -> Any:
    runtime = import_onnxruntime()
    options = runtime.SessionOptions()
    options.intra_op_num_threads = num_threads
    options.graph_optimization_level = runtime.GraphOptimizationLevel.ORT_DISABLE_ALL
    options.log_severity_level = 4  # Errors are raised as well.
    # Each session would otherwise keep the activations of its largest batch.
    options.enable_cpu_mem_arena = options.enable_mem_pattern = False
    # Idle threads must leave their cores to those of the next session.
    options.add_session_config_entry("session.force_spinning_stop", "1")
    return options
