"""The sections of a job that trains a language model on preferences, rewards or a teacher."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, model_validator

from coterie.config.fields import CallableRef, Flag, JobSection, Positive, omitted_if_none
from coterie.errors import JobError

REWARD, CUT_OFF = "reward", "cut_off"  # the metrics of held-out responses
SKIPPED = "skipped"

Count = Annotated[int, Field(strict=True, ge=1)]
Name = Annotated[str, Field(min_length=1)]


class ObjectiveSpec(JobSection):
    """The keys that all objectives have."""

    loss: CallableRef | None = None
    """Your own loss, as `module:function`. It takes the arguments of the function `loss` that it
    replaces in `coterie.llm.objectives`."""


class DpoSpec(ObjectiveSpec):
    """Direct preference optimisation on pairs of a chosen and a rejected response."""

    beta: Positive = 0.1
    """The strength with which the model is held close to the one from which training starts."""


class OnlineSpec(ObjectiveSpec):
    """The keys of the objectives that train on the model's own responses."""

    group_size: Count = 1
    """The number of responses that are sampled for each prompt."""
    max_new_tokens: Count = 256
    """The number of tokens after which a response is cut off, summed over its turns."""
    max_lag: Annotated[int, Field(strict=True, ge=0, le=64)] = 4
    """The number of steps by which a generator's adapter may be older than the learner's. With
    `exact`, it is 0."""
    evaluate_every: Count = 20
    """The number of steps between evaluations on the held-out prompts."""
    tools: list[Name] = Field(default_factory=list)
    """The Python functions that the model may call, such as `tools.py:search`."""
    max_turns: Count = 4
    """The maximum number of turns that the model takes in one response with tools."""
    call_timeout_s: Positive | None = None
    """The time limit of one call of a reward or a tool. The responses of a late reward are skipped,
    and a late tool gives the model an error."""
    call_threads: Count = 1
    """The number of threads that call rewards and tools. With 1, they run in the main thread, which
    signals need. A call in another thread cannot be stopped, so a late one is only abandoned."""

    @property
    def functions(self) -> list[str]:
        """The names of all rewards and tools."""
        return [*getattr(self, "rewards", ()), *self.tools]


class GrpoSpec(OnlineSpec):
    """Group relative policy optimisation, which favours the responses with higher rewards."""

    rewards: Annotated[list[Name], Field(min_length=1)]
    """The rewards that are summed: `exact`, `number`, `regex:PATTERN`, `schema:FILE`, or functions
    such as `rewards.py:score`."""
    reward_weights: list[Annotated[float, Field(strict=True, allow_inf_nan=False)]] | None = None
    """The factor of each reward in their sum. The default is 1 for each."""
    group_size: Annotated[int, Field(strict=True, ge=2)] = 8
    """The number of responses that are sampled for each prompt, and compared with each other."""
    clip_low: Annotated[float, Field(strict=True, gt=0, le=1)] = 0.2
    """A token is discouraged until its probability has fallen by this fraction."""
    clip_high: Positive = 0.28
    """A token is encouraged until its probability has risen by this fraction."""
    max_ratio: Annotated[float, Field(strict=True, gt=1, allow_inf_nan=False)] = 4.0
    """The largest ratio of the learner's probability to the generator's that gets a gradient."""
    scale_rewards: Flag = False
    """Whether advantages are divided by the standard deviation of their group's rewards."""
    temperature: Annotated[float, Field(strict=True, ge=0.01, le=100)] = 1.0
    """The temperature at which responses are sampled. The loss uses the same distribution, and
    evaluations are greedy."""
    kl_penalty: Annotated[float, Field(strict=True, ge=0, allow_inf_nan=False)] = 0.0
    """The weight of the KL divergence from the model that the run started with, which TRL calls
    `beta`. A penalty adds a forward pass to each step."""
    skip_cut_off: Flag = False
    """Whether responses that a limit has cut off are left out of the loss. Their rewards still
    count towards the mean of their group."""

    @model_validator(mode="after")
    def _check_weights(self) -> GrpoSpec:
        if self.reward_weights is not None and len(self.reward_weights) != len(self.rewards):
            raise JobError(
                f"The number of reward weights is {len(self.reward_weights)}, but that of the "
                f"rewards is {len(self.rewards)}. Give one weight for each reward, in their order."
            )
        return self


class DistillationSpec(OnlineSpec):
    """On-policy distillation, in which a teacher scores the tokens that the model generates."""

    teacher: Name
    """The Hub ID or folder of a model with the same vocabulary."""
    teacher_revision: Name | None = None
    """The branch, tag or commit of the teacher. A run replaces it with the commit, or with the
    SHA-256 of a folder's weights."""
    teacher_adapter: Name | None = None
    """The folder of a LoRA adapter for the teacher, which `teacher_bits` does not round."""
    teacher_adapter_bits: Literal[8, 4] | None = None
    """The `bits` with which that adapter was trained. The teacher then keeps their format."""
    teacher_bits: Literal[32, 16, 8, 4] | None = None
    """The bits in which the teacher's weights are stored. The default is that of its files."""
    teacher_stages: Count | None = None
    """The number of agents among which the teacher is split. By default, it is split only if it
    does not fit on one."""
    top_k: Count = 20
    """The number of the teacher's most likely tokens that are compared one by one. All other tokens
    count as one."""
    divergence: Literal["forward", "reverse"] = "forward"
    """`forward` minimises KL(teacher ‖ model), and `reverse` minimises KL(model ‖ teacher)."""

    _serialize = omitted_if_none("teacher_revision", "teacher_adapter", "teacher_adapter_bits")
