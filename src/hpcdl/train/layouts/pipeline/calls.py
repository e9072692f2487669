"""Proxies for a model in pipeline stages. The task's functions run on the last stage, and call these instead."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn

from hpcdl.torch.pipeline.link import Link, pack
from hpcdl.torch.pipeline.stages import Pipeline
from hpcdl.train.data.fingerprint import fingerprint
from hpcdl.train.progress import Interrupted

ONE_CALL = "in a pipeline, loss() must call the model exactly once, with one positional argument"


class UnsupportedLossError(ValueError, AttributeError):
    """The loss uses the model in a way that a pipeline cannot serve. `hasattr` takes it as a missing attribute."""


class _ModelCalled(BaseException):
    """Ends the loss function where it calls the model; `except Exception` there does not catch it."""


class _ModelProxy:
    """A model that can only be called, and asked for its plain attributes."""

    def __init__(self, call: Callable[[Any], Any], model: nn.Module) -> None:
        self._call, self._model, self._calls = call, model, 0
        self.training = True

    def __call__(self, *inputs: Any, **keywords: Any) -> Any:
        self._calls += 1
        if self._calls > 1 or len(inputs) != 1 or keywords:
            raise UnsupportedLossError(ONE_CALL)
        return self._call(inputs[0])

    forward = __call__

    def __getattr__(self, name: str) -> Any:
        if name in vars(self._model):
            return getattr(self._model, name)
        raise UnsupportedLossError(f"loss() cannot use model.{name} in a pipeline, as no rank has the whole model")

    def __getitem__(self, index: Any) -> NoReturn:
        raise UnsupportedLossError(f"loss() cannot use model[{index}] in a pipeline, as no rank has the whole model")


def capture_model_input(loss: Callable[[Any], object], model: nn.Module) -> Any:
    """Run `loss(model)` up to its call of the model, and return the argument."""

    def stop(inputs: Any) -> NoReturn:
        raise _ModelCalled(inputs)

    try:
        loss(_ModelProxy(stop, model))
    except _ModelCalled as called:
        return called.args[0]
    raise UnsupportedLossError(ONE_CALL)


def proxy_returning(output: Any, model: nn.Module, on_call: Callable[[], object] = lambda: None) -> Any:
    """Return a proxy for the model that returns this output, once."""

    def call(_: Any) -> Any:
        on_call()
        return output

    return _ModelProxy(call, model)


def check_repeatable(first: Any, second: Any) -> None:
    """Raise ValueError if two runs of the loss with the same seed gave the model different inputs."""
    if fingerprint(pack(first).tensors) != fingerprint(pack(second).tensors):
        raise UnsupportedLossError(
            "in a pipeline, loss() runs twice and must give the model the same input each time: draw random numbers "
            "from the global generator of torch, NumPy or random, or in the dataset"
        )


def broadcast_in_stage[T](value: T, pipeline: Pipeline) -> T:
    """Broadcast a value from the first of the ranks that split this stage's layers (a collective call of those)."""
    mesh = pipeline.mesh
    link = Link(mesh.mesh.get_group("part"), pipeline.link.device)
    if mesh.part:
        received: T = link.receive(0).value
        return received
    for part in range(1, mesh.shape[2]):
        link.send(part, pack(value))
    return value


class _Request(NamedTuple):
    """What passes from stage to stage: a value, or the error that an earlier stage had. None ends the passes."""

    value: Any
    error: str | None = None
    is_poll: bool = False
    """Whether the stages are to look for a signal instead of running a pass."""


class RemoteModel(nn.Module):
    """On the last stage: the whole model in evaluation mode. Each call runs through all stages."""

    def __init__(self, pipeline: Pipeline, model: nn.Module) -> None:
        super().__init__()
        vars(self).update({name: value for name, value in vars(model).items() if name not in vars(self)})
        self._pipeline = pipeline

    def forward(self, inputs: Any) -> Any:
        """Return the last stage's output."""
        pipeline = self._pipeline
        request = _send_through_stages(pipeline, _Request(broadcast_in_stage(inputs, pipeline)))
        if request.error:
            raise RuntimeError(request.error)
        return pipeline.stage(request.value)


@torch.no_grad()
def on_last_stage[T](
    function: Callable[[RemoteModel], T],
    pipeline: Pipeline,
    model: nn.Module,
    forward_context: Callable[[], AbstractContextManager[Any]],
    poll: Callable[[], None] | None = None,
) -> T | None:
    """Return `function(whole model)` on the last stage, while the other stages run its forward passes.

    They do so in `forward_context()`. The layers are in evaluation mode.
    """
    modes = [(module, module.training) for module in pipeline.stage.modules()]
    pipeline.stage.eval()
    try:
        if not pipeline.last:
            _serve_forward_passes(pipeline, forward_context, poll)
            return None
        try:
            return function(RemoteModel(pipeline, model))
        finally:
            _send_through_stages(pipeline, None)
    finally:
        pipeline.stage.train(modes[0][1])
        for module, training in modes:
            module.training = training


def poll_on_all_stages(pipeline: Pipeline, poll: Callable[[], None]) -> None:
    """Inside `on_last_stage`: make the collective call `poll`, together with the stages that serve this one."""
    _send_through_stages(pipeline, _Request(None, is_poll=True))
    poll()


def _send_through_stages(pipeline: Pipeline, request: _Request | None) -> Any:
    """From the last stage, send a request to the first, and return the output of the stage before the last."""
    if pipeline.first:
        return request
    pipeline.link.send(0, pack(request))
    return pipeline.link.receive(pipeline.mesh.stage - 1).value


def _serve_forward_passes(
    pipeline: Pipeline, forward_context: Callable[[], AbstractContextManager[Any]], poll: Callable[[], None] | None
) -> None:
    """Run this stage on each request from the previous one and pass on the result, until None arrives."""
    stage, link = pipeline.mesh.stage, pipeline.link
    while request := link.receive((stage - 1) % pipeline.mesh.shape[1]).value:
        if poll and request.is_poll:
            link.send(stage + 1, pack(request))
            with suppress(Interrupted):  # the last stage gets it too, and ends the passes
                poll()
            continue
        try:
            with forward_context():
                packed = pack(request if request.error else _Request(pipeline.stage(request.value)))
        except Exception as error:
            packed = pack(_Request(None, f"stage {stage}: {type(error).__name__}: {error}"))
        link.send(stage + 1, packed)
    link.send(stage + 1, pack(None))
