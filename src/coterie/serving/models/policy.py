"""Makes a trained policy return the actions that its environment takes.

Shape suffixes: B observations, P players, W columns of a game's table, A discrete choices,
X components of an action, M entries of an action mask.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.config.use_spec import UseSpec
from coterie.errors import JobError
from coterie.machine.compute.torch_device import move_tensor
from coterie.machine.dependencies.torch_modules import device_of
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.inputs.made_up_inputs import find_outputs
from coterie.serving.models.observations import as_network_input, flatten
from coterie.serving.models.torch_model import TorchModel, name_outputs
from coterie.tasks.datasets.data_signature import INPUT
from coterie.tasks.environments import Spaces, games
from coterie.tasks.environments.layouts import Bounds, Choices, Factors, Leaf, leaves_of, nest
from coterie.tasks.environments.make import Game, is_array_native
from coterie.tasks.environments.probe import declares_masks, sample_steps
from coterie.tasks.environments.spaces import MASK
from coterie.tasks.multi_agent import IPPO
from coterie.tasks.multi_agent.policies import GamePolicies, TeamPolicy
from coterie.tasks.reinforcement import DQN, PPO, SAC, Algorithm
from coterie.tasks.reinforcement.actor_critic import ActorCritic, RecurrentActorCritic
from coterie.tasks.reinforcement.base import ReinforcementTask, original_forward, patch, unpatch
from coterie.tasks.reinforcement.episodes import MASKED
from coterie.tasks.reinforcement.factors import choose
from coterie.tasks.reinforcement.masks import call_policy
from coterie.tasks.reinforcement.table_task import QLearning

OUTPUT = "output"
ACTION = "action"
STATE, NEXT_STATE = "state", "next_state"
# These policies take the argmax, or use the outputs as continuous actions.
PLAIN_POLICIES = (PPO.policy, DQN.policy, SAC.policy, QLearning.policy, Algorithm.policy)


class ActionDecoder:
    """A tensor implementation of `ActionMap`, which can be exported.

    >>> bounds = Bounds.of(np.float32([10]), np.float32([30]), space_version=2)
    >>> ActionDecoder(Spaces((1,), action_size=1, actions=bounds))(torch.tensor([[0.5], [9.0]]))
    tensor([[25.],
            [30.]])
    """

    def __init__(self, spaces: Spaces) -> None:
        self._layout = layout = spaces.actions
        if isinstance(layout, Choices):
            self._actions_A = torch.from_numpy(layout.actions_A.astype(np.int64))
        elif isinstance(layout, Factors):
            self._starts = torch.tensor(layout.starts)
            self._continuous = ActionDecoder(replace(spaces, actions=layout.bounds))
        elif isinstance(layout, Bounds):
            dtype = torch.float64 if layout.low_X.dtype == np.float64 else torch.float32
            arrays = layout.offset_X, layout.scale_X, layout.low_X, layout.high_X
            self._bounds_4X = torch.tensor(np.array(arrays), dtype=dtype)
            self._is_whole = np.issubdtype(layout.low_X.dtype, np.integer)

    def __call__(self, chosen_B: Tensor) -> Tensor:
        """Convert choice indices or continuous outputs to the environment's actions."""
        if self._layout is None:  # array-native environments take these as they are
            return chosen_B
        if isinstance(self._layout, Choices):
            return self._actions_A.to(chosen_B.device)[chosen_B.long().flatten()]
        if isinstance(self._layout, Factors):
            num = len(self._starts)
            discrete_B = chosen_B[:, :num] + self._starts.to(chosen_B.device)
            continuous_B = self._continuous(chosen_B[:, num:])
            return torch.cat([discrete_B.to(continuous_B.dtype), continuous_B], dim=1)
        offset_X, scale_X, low_X, high_X = move_tensor(self._bounds_4X, chosen_B.device).unbind()
        scaled_BX = offset_X + scale_X * chosen_B.reshape(-1, len(offset_X))
        actions_BX = torch.minimum(torch.maximum(scaled_BX, low_X), high_X)
        actions_BX = actions_BX.round() if self._is_whole else actions_BX
        return actions_BX.reshape(-1, *self._layout.shape)


class SinglePolicy:
    """Computes the outputs and actions of a single-agent policy network."""

    def __init__(self, task: ReinforcementTask) -> None:
        self._spaces = spaces = task.spaces
        self._shape = task.input_shape
        self._decode = ActionDecoder(spaces)
        # Only an algorithm with a `policy` of its own knows what its outputs mean.
        self._own_task = None if type(task).policy in PLAIN_POLICIES else task
        self._sizes = (
            spaces.actions.sizes
            if isinstance(spaces.actions, Choices | Factors)
            else (spaces.num_actions,)
        )
        self.mask_shape: tuple[int, ...] = (sum(self._sizes),)
        self.scales_outputs = not spaces.is_discrete and self._own_task is None
        self.outputs_are_actions = self.scales_outputs and spaces.action_tree is None

    def __call__(
        self, module: nn.Module, observations: Tensor, mask: Any, state: Tensor | None = None
    ) -> dict[str, Any]:
        if self._spaces.observation_dtype is not np.uint8:
            observations = _as_floats(observations, module)
        masks_BA = self._allowed(observations, mask) if self._spaces.is_discrete else None
        if self._own_task is not None:
            with original_forward(module):
                chosen_B = call_policy(self._own_task.policy(module), observations, masks_BA)
                actions = self._nested(self._decode(chosen_B))
                return {**_own_outputs(module, observations), ACTION: actions}
        states = {}
        if isinstance(module, RecurrentActorCritic) and state is not None:
            features_B, states[NEXT_STATE] = module.policy.cell(module.scaled(observations), state)
            outputs_BA = module.policy.head(features_B)
        else:
            outputs_BA = type(module).forward(module, observations)
        if self._spaces.is_discrete:
            chosen_B = choose(outputs_BA, self._spaces.factors, masks_BA, is_sampled(module))
            actions_B = self._decode(chosen_B)
        else:
            outputs_BA = actions_B = self._decode(outputs_BA)
        return {OUTPUT: outputs_BA, ACTION: self._nested(actions_B), **states}

    def _nested(self, actions_B: Tensor) -> Any:
        if (tree := self._spaces.action_tree) is None:
            return actions_B
        return nest(tree, actions_B, lambda leaf, values: values.long() if leaf.ranges else values)

    def checked(self, given: Any, has_state: bool = False) -> Tensor:
        """Check a batch of the environment's own observations, and convert it for the network."""
        shape = self._spaces.observation_shape if has_state else self._shape
        observations = as_network_input(given, self._spaces.observation_tree, shape)
        if shape == (1,) and observations.dim() == 1:  # a Box of scalars
            return observations[:, None]
        if observations.dim() <= len(shape):
            raise JobError(
                f"The observations have the shape {tuple(observations.shape)}, but the policy "
                f"reads a batch of observations of the shape {shape}. Add a batch dimension."
            )
        if self._spaces.observation_dtype is not np.uint8:
            return observations
        # The network would take floats to be scaled already.
        pixels = observations.to(torch.uint8)
        if (pixels != observations).any():
            raise JobError(
                "This policy scales its observations itself. Pass them as the environment returns "
                "them, as whole numbers from 0 to 255."
            )
        return pixels

    def _allowed(self, observations: Tensor, mask: Any) -> Tensor | None:
        """Return the choices that a mask allows, in the same way as `Choices.allowed`."""
        if mask is None and (columns := self._spaces.mask_columns) is not None:
            mask = (observations[:, -1] if observations.dim() > 2 else observations)[:, columns]
        if mask is None:
            return None
        masks_BM = _checked_mask(mask, observations, self.mask_shape)
        parts = [p | ~p.any(1, keepdim=True) for p in torch.split(masks_BM, [*self._sizes], dim=1)]
        if self._spaces.factors:
            return torch.cat(parts, dim=1)
        allowed_BA = parts[0]
        for allowed in parts[1:]:
            allowed_BA = (allowed_BA[:, :, None] & allowed[:, None]).flatten(1)
        return allowed_BA


class GamePolicy:
    """Computes the outputs and actions of all players, zero-padded to the widest one."""

    def __init__(self, task: IPPO) -> None:
        self._players = players = list(task.players.values())
        self._decoders = [ActionDecoder(spaces) for spaces in players]
        self.mask_shape: tuple[int, ...] = (len(players), max(p.num_actions for p in players))
        self.outputs_are_actions = not any(spaces.is_discrete for spaces in players)
        self.scales_outputs = not all(spaces.is_discrete for spaces in players)

    def __call__(self, module: nn.Module, observations: Tensor, mask: Any) -> dict[str, Tensor]:
        """Return all actions, and outputs that hold indices for discrete players."""
        policies = cast("GamePolicies", module)
        observations = _as_floats(observations, module)
        chosen_BPX = policies.choose(self._tables(policies, observations, mask), TeamPolicy.prefer)
        outputs = []
        actions = []
        for row, spaces in enumerate(self._players):
            chosen_BX = chosen_BPX[:, row, : spaces.action_size or 1]
            action_B = self._decoders[row](chosen_BX)
            actions.append(action_B.reshape(-1, math.prod(action_B.shape[1:])))
            outputs.append(chosen_BX if spaces.is_discrete else actions[-1])
        are_discrete = all(spaces.is_discrete for spaces in self._players)
        return {
            OUTPUT: _stacked(outputs, chosen_BPX.dtype),
            ACTION: _stacked(actions, torch.int64 if are_discrete else chosen_BPX.dtype),
        }

    def _tables(self, policies: GamePolicies, observations: Tensor, mask: Any) -> Tensor:
        width = policies.joint.observation_shape[1]
        after = width - games.FIRST_SEEN - observations.shape[2]
        tables_BPW = F.pad(observations, (games.FIRST_SEEN, after))
        if mask is None:
            return tables_BPW
        forbidden_BPA = (~_checked_mask(mask, observations, self.mask_shape)).to(tables_BPW.dtype)
        rows = []
        for row, spaces in enumerate(self._players):
            columns = games.forbidden_columns(spaces)
            forbidden_BA = forbidden_BPA[:, row, : spaces.num_actions]
            rows.append(F.pad(forbidden_BA, (columns.start, width - columns.stop)))
        return tables_BPW + torch.stack(rows, dim=1)


Policy = SinglePolicy | GamePolicy


def add_actions(module: nn.Module, task: ReinforcementTask) -> None:
    """Scale a module's continuous outputs, and give it the method `action`."""
    policy = _policy_of(task)
    if policy.scales_outputs:
        patch(module, "forward", _output, policy)
    if not hasattr(module, ACTION):
        patch(module, ACTION, _action, policy)
    if isinstance(module, RecurrentActorCritic):
        patch(module, "action_and_state", _action_and_state, policy)


def remove_actions(module: nn.Module) -> None:
    """Undo `add_actions` and `serve_actions`."""
    for name in ("forward", ACTION, "action_and_state"):
        unpatch(module, name)


def is_sampled(module: nn.Module) -> bool:
    """Return whether a module is a policy that samples its discrete actions."""
    return isinstance(module, ActorCritic) and module.is_sampled


def serve_actions(
    module: nn.Module,
    task: ReinforcementTask,
    signature: Signature,
    metrics: Collection[str],
    use: UseSpec,
) -> Signature:
    """Make a module return actions for prediction and export, and return its signature.

    `output` holds continuous actions. For discrete ones, it holds the logits or Q-values, and
    `action` holds the actions. Nested actions have one output for each array, as in `action_aim`,
    and observations that are not flattened have one input for each, as in `input_image`.
    """
    is_flat = not task.spaces.ignored_keys if use.flatten is None else use.flatten
    leaves = {} if is_flat else _named(INPUT, task.spaces.observation_tree)
    steps = signature.inputs[0].shape[:-1]  # of a recurrent policy's episodes
    inputs = [
        InputTensor(
            name=name, datatype="INT64" if leaf.ranges else "FP32", shape=steps + leaf.shape
        )
        for name, leaf in leaves.items()
    ] or [*signature.inputs]
    policy = _policy_of(task)
    patch(module, "forward", _served, policy, leaves)
    if _needs_mask_input(task, metrics):
        inputs.append(InputTensor(name=MASK, datatype="INT8", shape=policy.mask_shape))
    signature = signature.model_copy(update={"inputs": tuple(inputs)})
    return _with_state(module, signature) if use.state else signature


def _named(prefix: str, tree: Any) -> dict[str, Any]:
    leaves = leaves_of(tree)
    named = {"_".join(map(str, (prefix, *path))): leaf for path, leaf in leaves.items()}
    if len(named) < len(leaves):
        raise JobError(f"Two entries of the policy's {prefix} have the same name. Rename one.")
    return named


def _with_state(module: nn.Module, signature: Signature) -> Signature:
    """Replace the axis of an episode's steps by an input for the hidden state."""
    if not isinstance(module, RecurrentActorCritic):
        raise JobError("Only PPO with a recurrent model has a state. Remove `state` from `use`.")
    inputs = (
        each if each.name == MASK else each.model_copy(update={"shape": each.shape[1:]})
        for each in signature.inputs
    )
    state = InputTensor(name=STATE, datatype="FP32", shape=(module.policy.cell.state_size,))
    return signature.model_copy(update={"inputs": (*inputs, state)})


def as_traceable(model: TorchModel) -> TorchModel:
    """Make a recurrent policy take its state, because a trace cannot loop over an episode."""
    module = model.module
    if not isinstance(module, RecurrentActorCritic) or -1 not in model.signature.inputs[0].shape:
        return model
    if "forward" not in vars(module):
        raise JobError(
            "A raw recurrent network is traced for episodes of one length only. Remove `raw`, or "
            "give the shape of an episode, as in --use shape=[8,4]."
        )
    signature = _with_state(module, model.signature)
    return replace(model, signature=signature, outputs=find_outputs(module, signature))


def _policy_of(task: ReinforcementTask) -> Policy:
    return GamePolicy(task) if isinstance(task, IPPO) else SinglePolicy(task)


def _needs_mask_input(task: ReinforcementTask, metrics: Collection[str]) -> bool:
    """Return whether the policy needs an action mask as a second input beside its observations.

    It does if `reset` returns a mask, or if a mask forbade an action when the weights were
    evaluated. An environment whose masks are rare must therefore return one from `reset`.
    """
    players = task.players if isinstance(task, IPPO) else None
    source = Game(task.environment_source) if players else task.environment_source
    if task.spaces.mask_columns is not None or not _policy_of(task).mask_shape[-1]:
        return False
    if MASKED in metrics or is_array_native(source):
        return MASKED in metrics
    # Without the metric, only the environment can tell.
    return declares_masks(source) or (
        task.space_version < 3 and sample_steps(source, players).has_masks
    )


def _output(
    module: nn.Module, policy: Policy, input: Tensor | None = None, **named: Tensor
) -> Tensor:
    # Each network has its own name for this argument.
    (observations,) = named.values() if input is None else (input,)
    return cast("Tensor", policy(module, observations, None)[OUTPUT])


def _served(
    module: nn.Module, policy: Any, leaves: dict[str, Leaf], input: Any = None, **named: Tensor
) -> Tensor | dict[str, Tensor]:
    if leaves:
        tensors = input if isinstance(input, list) else [named.get(n, input) for n in leaves]
        input = flatten([*leaves.values()], tensors)
    state = {STATE: named[STATE]} if STATE in named else {}
    found = policy(module, input, named.get(MASK), **state)
    if policy.outputs_are_actions:
        del found[ACTION]
    outputs = {k: v for name, tree in found.items() for k, v in _named(name, tree).items()}
    return outputs[OUTPUT] if [*outputs] == [OUTPUT] else outputs


@torch.no_grad()
def _action(module: nn.Module, policy: Policy, observations: Any, action_mask: Any = None) -> Any:
    if isinstance(policy, SinglePolicy):
        observations = policy.checked(observations)
    observations_B = torch.as_tensor(observations, device=device_of(module))
    return policy(module, observations_B, action_mask)[ACTION]


@torch.no_grad()
def _action_and_state(
    module: Any, policy: SinglePolicy, observations: Any, state: Any = None, action_mask: Any = None
) -> tuple[Any, Tensor]:
    observations_B = policy.checked(observations, has_state=True).to(device_of(module))
    if state is None:
        state = torch.zeros(len(observations_B), module.policy.cell.state_size)
    found = policy(module, observations_B, action_mask, state.to(observations_B.device))
    return found[ACTION], found[NEXT_STATE]


def _as_floats(observations: Tensor, module: nn.Module) -> Tensor:
    """Convert observations to the dtype of the weights, as training does with float64 and ints."""
    dtypes = (each.dtype for each in module.parameters() if each.is_floating_point())
    dtype = next(dtypes, torch.float32)
    return observations if observations.dtype == dtype else observations.to(dtype)


def _own_outputs(module: nn.Module, observations: Tensor) -> dict[str, Tensor]:
    try:
        return name_outputs(module(observations))
    except NotImplementedError, JobError:  # it has no `forward`, or returns a distribution
        return {}


def _checked_mask(mask: Any, observations: Tensor, shape: tuple[int, ...]) -> Tensor:
    given = torch.as_tensor(mask, device=observations.device)
    if given.shape[1:] != shape:
        raise JobError(
            f"`{MASK}` has the shape {tuple(given.shape)}. Pass one mask of the shape {shape} for "
            "each observation."
        )
    return given != 0


def _stacked(rows: list[Tensor], dtype: torch.dtype) -> Tensor:
    width = max(each.shape[1] for each in rows)
    return torch.stack([F.pad(each.to(dtype), (0, width - each.shape[1])) for each in rows], dim=1)
