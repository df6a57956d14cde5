"""The ASGI application that serves a model.

It uses no web framework. A request's path is looked up once, its binary tensors are views of the
body, and they are copied only into the batch.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, cast

from coterie.errors import CoterieError, JobError, Unavailable, quoted
from coterie.llm.generation.request import ContextExceeded, InvalidRequest
from coterie.serving.async_engine import AsyncEngine
from coterie.serving.batching import Batcher
from coterie.serving.figures import ServingFigures
from coterie.serving.http import tf_serving, uploads
from coterie.serving.http.access import Access
from coterie.serving.http.body import BodyReader
from coterie.serving.http.client_apis import ClientApis
from coterie.serving.http.descriptions import can_chat
from coterie.serving.http.events import EMIT, PROGRESS, Emit, send_with_events
from coterie.serving.http.metrics import render_metrics
from coterie.serving.http.open_inference import InferPlan, OpenInference
from coterie.serving.http.pages.form import describe_page, read_submission
from coterie.serving.http.pages.results import describe_result
from coterie.serving.http.response import (
    API_PATHS,
    OCTETS,
    Message,
    Receive,
    Refusal,
    Response,
    Send,
    json_response,
)
from coterie.serving.http.routes import (
    OPEN_PATHS,
    RequestHeaders,
    Routes,
    health_response,
    model_routes,
    reading,
    server_address,
    server_routes,
    unknown_path,
)
from coterie.serving.http.table_responses import (
    input_warnings,
    table_columns,
    with_classes,
    write_table_predictions,
)
from coterie.serving.http.tf_serving import DEFAULT_SIGNATURE, FULL_SIGNATURE, SIGNATURE
from coterie.serving.models.model import (
    NO_CONTEXT,
    SPEECH,
    Arrays,
    ServedModel,
    batching_of,
    is_language_model,
    joined,
    served_models,
)
from coterie.serving.models.results_model import sample_warnings, task_name, with_results
from coterie.serving.rows import Outputs

_LOGGER = logging.getLogger("coterie.serving")

RUNS_ALONE = "Each request to %s runs alone, because %s."
DEVICE_FAILED = (
    "The GPU has failed, so the model needs a new process. Try again when /readyz returns 200."
)
POOLED_SHARES = (
    "Requests for only sentence_embedding do share batches. To serve only that output, "
    "which is faster, pass --use pooling=true."
)


@dataclass(frozen=True)
class Limits:
    """The limits on a server's batches, queue and request bodies."""

    max_batch: int = 64  # rows that the model gets at once
    max_wait_s: float = 10.0  # Requests are rejected while more work than this is queued.
    max_body_bytes: int = 64 << 20
    max_held_bytes: int = 512 << 20  # for all bodies that are being read or are queued
    speculates: bool = True  # whether the batches of a language model may have drafted tokens
    context_tokens: int | None = None  # of a language model
    num_replicas: int = 1  # that share this machine's memory


class ServingApp:
    """An ASGI application for one model, which can be replaced while it is serving."""

    def __init__(
        self, model: ServedModel, limits: Limits | None = None, access: Access | None = None
    ) -> None:
        self.limits = limits or Limits()
        self.access = access or Access()
        self.figures = ServingFigures()
        self.is_ready = True
        self.is_hung = False  # also if the GPU has failed, since only a restart fixes either
        self._has_device_failed = False
        # Called when `is_hung` changes.
        self.on_hang: Callable[[bool], object] = lambda is_hung: None
        self._obstacle = ""  # the last reported reason against sharing batches
        self._cache_bytes: int | None = None
        self.bodies = BodyReader(self.limits.max_body_bytes, self.limits.max_held_bytes)
        self.replace_model(model)

    def replace_model(self, model: ServedModel) -> None:
        """Use another model for new requests. Earlier requests keep the old one."""
        obstacle = batching_of(model).obstacle
        if obstacle and obstacle != self._obstacle:
            _LOGGER.warning(RUNS_ALONE, model.name, obstacle)
            if getattr(model, "pooled", None):
                _LOGGER.warning(POOLED_SHARES)
        self._obstacle = obstacle
        if is_language_model(model):
            model = self._with_engine(model)
        if self.limits.context_tokens and not can_chat(model):
            raise JobError(NO_CONTEXT.format(model.name))
        if engine := getattr(model, "async_engine", None):
            engine.figures = self.figures.generation
        self.model = model
        self.figures.version = joined(each.version for each in served_models(model))
        self._routes = self._all_routes(model)

    def _with_engine(self, model: Any) -> Any:
        """Give a language model its thread, or warn that it serves only the other protocols."""
        if model.async_engine is not None:  # A split model keeps its engine for newer weights.
            return model
        limits = self.limits
        obstacle = model.start_engine(
            limits.max_batch,
            limits.speculates,
            context_tokens=limits.context_tokens,
            num_replicas=limits.num_replicas,
            cache_bytes=self._cache_bytes,
        )
        if obstacle:
            _LOGGER.warning("The OpenAI API is not available for %s. %s", model.name, obstacle)
            return model
        # Newer weights load while the old ones still take memory, which must not cut the context.
        self._cache_bytes = getattr(model.engine, "cache_bytes", None)
        engine = AsyncEngine(model, self.limits.max_wait_s, self._set_hung)
        others = tuple(replace(each, async_engine=engine) for each in model.others)
        return replace(model, async_engine=engine, others=others)

    def close(self) -> None:
        """Stop the model's thread once the waiting requests are done."""
        if "_batcher" in vars(self):
            self._batcher.close()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._live(receive, send)
            return
        send = self.access.origins.sharing(scope, send)
        await send_with_events(self._respond, scope, self.figures, receive, send)

    async def _respond(self, scope: Message, receive: Receive) -> Response:
        path = scope["path"]
        headers = dict(scope["headers"])
        if prefix := scope.get("root_path"):  # set if a proxy mounts the application below a path
            path = path.removeprefix(prefix.rstrip("/")) or "/"
        if preflight := self.access.origins.admit(scope["method"], headers):
            return preflight
        if path not in OPEN_PATHS:
            self.access.check(headers)
        methods = self._routes.get(path) or self._routes.get(path.rstrip("/"))
        if methods is None:
            raise unknown_path(path, self.model, server_address(scope, headers))
        handler = methods.get(scope["method"])
        if handler is None:
            allowed = ", ".join(methods)
            raise Refusal(
                405,
                f"{path} does not support {scope['method']}. Use {allowed}.",
                [(b"allow", allowed.encode())],
            )
        if self._has_device_failed and scope["method"] == "POST":
            raise _as_refusal(Unavailable(DEVICE_FAILED))
        if EMIT in scope:
            return await cast("Callable[..., Awaitable[Response]]", handler)(
                headers, receive, scope[EMIT]
            )
        return await handler(headers, receive)

    @cached_property
    def _batcher(self) -> Batcher:
        return Batcher(self.figures, self.limits.max_batch, self.limits.max_wait_s, self._set_hung)

    def _set_hung(self, is_hung: bool) -> None:
        self.is_hung = is_hung or self._has_device_failed
        self.on_hang(self.is_hung)

    async def _refusal_for(self, error: Exception) -> Refusal:
        """Return the HTTP error for an exception, and check whether the GPU has survived it."""
        refusal = _as_refusal(error)
        may_be_device = refusal.status == 500 and not self._has_device_failed
        if may_be_device and await _has_lost_its_gpu(self.model):
            _LOGGER.error("The GPU has failed, so the health checks fail until a restart.")
            self._has_device_failed = True
            self._set_hung(True)
        return refusal

    async def _predict(self, model: Any, inputs: Arrays) -> Outputs:
        """Return the model's outputs, and convert any failure to a `Refusal`."""
        try:
            engine: AsyncEngine | None = getattr(model, "async_engine", None)
            if engine and (requests := await asyncio.to_thread(model.text_requests, inputs)):
                texts = await engine.generate_texts(model, requests)
                outputs: Outputs = model.text_outputs(texts) | model.cut_off_notices(texts)
                return outputs
            return await self._batcher.predict(model, inputs)
        except asyncio.CancelledError:
            self._batcher.drop_abandoned()
            raise
        except Exception as error:
            raise await self._refusal_for(error) from error

    async def _client_api(
        self,
        api: ClientApis,
        path: str,
        headers: RequestHeaders,
        receive: Receive,
        emit: Emit | None = None,
    ) -> Response:
        """Handle a POST request of the OpenAI or Anthropic API."""
        body = await self.bodies.read(headers, receive)
        start_s = time.perf_counter()
        try:
            response = await api.respond(
                path, body, emit, headers.get(PROGRESS), headers.get(b"content-type", b"")
            )
        except Exception as error:
            raise await self._refusal_for(error) from error
        finally:
            self.bodies.release(body)
        self.figures.add_response(time.perf_counter() - start_s)
        return response

    async def _infer(
        self,
        protocols: Mapping[str, OpenInference],
        model: ServedModel,
        headers: RequestHeaders,
        receive: Receive,
    ) -> Response:
        """Handle a request of the Open Inference Protocol. `protocols` has one per signature."""
        signature = headers.get(SIGNATURE, b"").decode() or FULL_SIGNATURE
        protocol = protocols[signature]
        body = await self.bodies.read(headers, receive)
        start_s = time.perf_counter()
        try:
            plan, inputs = protocol.read(body, headers.get(b"inference-header-content-length"))
            outputs: Arrays = await self._predict(_model_for(plan, model), inputs)
        finally:
            self.bodies.release(body)
        warnings = [*input_warnings(inputs, model), *sample_warnings(outputs).get("warnings", ())]
        if signature == DEFAULT_SIGNATURE:
            outputs = with_classes(outputs, model)
        response, json_bytes = protocol.write(plan, outputs, warnings)
        self.figures.add_response(time.perf_counter() - start_s)
        if json_bytes is None:
            return Response(response)
        return Response(
            response, OCTETS, ((b"inference-header-content-length", b"%d" % json_bytes),)
        )

    async def _predict_rows(
        self, model: ServedModel, headers: RequestHeaders, receive: Receive
    ) -> Response:
        """Handle a `:predict` request of TensorFlow Serving's API."""
        if uploads.is_upload(headers.get(b"content-type", b"")):
            return await self._predict_upload(model, headers, receive)
        body = await self.bodies.read(headers, receive)
        start_s = time.perf_counter()
        try:
            request = tf_serving.read_predict(bytes(body), model)
            outputs = await self._predict(model, request.inputs)
        finally:
            self.bodies.release(body)
        if table_columns(model):
            response = write_table_predictions(request.inputs, outputs, model, request.is_by_row)
        else:
            response = tf_serving.write_predictions(
                outputs, model, request.is_by_row, request.num_rows, request.signature
            )
        self.figures.add_response(time.perf_counter() - start_s)
        return Response(response)

    async def _predict_upload(
        self, model: ServedModel, headers: RequestHeaders, receive: Receive
    ) -> Response:
        """Handle a `:predict` request with image files."""
        body = await self.bodies.read(headers, receive)
        start_s = time.perf_counter()
        try:
            upload = uploads.read_upload(headers[b"content-type"], bytes(body), model)
            outputs = await self._predict(model, upload.inputs)
        finally:
            self.bodies.release(body)
        response = uploads.write_upload_predictions(upload, outputs, model)
        self.figures.add_response(time.perf_counter() - start_s)
        return Response(response)

    async def _predict_form(
        self, model: ServedModel, headers: RequestHeaders, receive: Receive
    ) -> Response:
        """Handle the form of the server's own page."""
        body = await self.bodies.read(headers, receive)
        start_s = time.perf_counter()
        try:
            inputs, notes = await asyncio.to_thread(read_submission, bytes(body), model)
            # The vectors of all tokens would hide an embedding.
            shown = with_results(getattr(model, "pooled", None) or model)
            outputs = await self._predict(shown, inputs)
        finally:
            self.bodies.release(body)
        result = await asyncio.to_thread(describe_result, inputs, outputs, shown, notes)
        self.figures.add_response(time.perf_counter() - start_s)
        return json_response(result)

    def _all_routes(self, model: ServedModel) -> Routes:
        routes: Routes = {}
        for each in served_models(model):
            protocols = {
                name: OpenInference(each, tf_serving.signature_outputs(each, name))
                for name in (DEFAULT_SIGNATURE, FULL_SIGNATURE)
            }
            infer = partial(self._infer, protocols, each)
            predict = partial(self._predict_rows, with_results(each))
            routes |= model_routes(each, infer, predict, self.limits.max_batch, self._is_live)
        api = ClientApis(model, getattr(model, "async_engine", None), self._predict)
        for path in API_PATHS:
            routes[path] = {"POST": partial(self._client_api, api, path)}
        routes["/page/model"] = reading(lambda: json_response(describe_page(model)))
        routes["/page/predict"] = {"POST": partial(self._predict_form, model)}
        return routes | server_routes(
            model, self.limits.max_body_bytes, self._readiness, self._metrics, self._is_live
        )

    def _is_live(self) -> bool:
        return not self.is_hung

    def _readiness(self) -> Response:
        is_stalled = "_batcher" in vars(self) and self._batcher.is_stalled
        return health_response("ready", self.is_ready and not (self.is_hung or is_stalled))

    def _metrics(self) -> Response:
        return Response(*render_metrics(self.figures, self.model))

    async def _live(self, receive: Receive, send: Send) -> None:
        """Handle the ASGI lifespan protocol."""
        await receive()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        self.close()
        await send({"type": "lifespan.shutdown.complete"})


def _as_refusal(error: Exception) -> Refusal:
    """Return the HTTP error for a failure of the model, or for an input that it refuses."""
    match error:
        case Refusal():
            return error
        case Unavailable():
            return Refusal(503, str(error), [(b"retry-after", b"%d" % error.retry_after_s)])
        case InvalidRequest():
            code = "context_length_exceeded" if isinstance(error, ContextExceeded) else None
            return Refusal(400, str(error), parameter=error.parameter, code=code)
        case CoterieError():
            return Refusal(400, str(error))
    _LOGGER.error("The model failed.", exc_info=error)
    return Refusal(500, f"The model failed: {quoted(error)}")


async def _has_lost_its_gpu(model: ServedModel) -> bool:
    if (module := getattr(model, "module", None)) is None:
        return False
    # A front server has no torch.
    from coterie.machine.compute.device_failure import has_device_failed
    from coterie.machine.dependencies.torch_modules import device_of

    device = device_of(module)
    return device.type != "cpu" and await asyncio.to_thread(has_device_failed, device)


def _model_for(plan: InferPlan, model: ServedModel) -> ServedModel:
    """Prefer the pooled model, which can share batches, if it has all requested outputs."""
    if task_name(model) == SPEECH:  # Its results include the warnings about the recordings.
        speech: ServedModel = with_results(model)
        return speech
    pooled: ServedModel | None = getattr(model, "pooled", None)
    if pooled and {each.name for each in plan.outputs} <= {spec.name for spec in pooled.outputs}:
        return pooled
    return model
