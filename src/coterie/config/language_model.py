"""The `task` section of a job that fine-tunes a causal language model. No torch is imported."""

from __future__ import annotations

from datetime import date
from typing import Annotated, Final, Literal

from pydantic import Field, PlainSerializer, field_validator, model_validator

from coterie.config.chat_options import (
    USUAL_TOKENS,
    ChatOptions,
    ColumnRole,
    Condition,
    TemplateOptions,
)
from coterie.config.data_names import Encoding, listed
from coterie.config.fields import Flag, JobSection, Positive, omitted_if_none, with_short_form
from coterie.config.post_training import REWARD, DistillationSpec, DpoSpec, GrpoSpec
from coterie.config.task_section import BaseModelRef, SplitSpec
from coterie.errors import JobError

MODEL_VERSION: Final = 2
OBJECTIVES = ("dpo", "grpo", "distillation")

Name = Annotated[str, Field(min_length=1)]
Names = Annotated[list[Name], Field(min_length=1)]


class LoraSpec(JobSection):
    """The low-rank adapter that is trained in place of the model's weights.

    >>> LoraSpec.model_validate(16).rank
    16
    """

    rank: Annotated[int, Field(strict=True, ge=1)] = 8
    """The rank of each layer's update."""
    alpha: Positive | None = None
    """The update is multiplied by `alpha / rank`. The default is twice the rank."""
    dropout: Annotated[float, Field(strict=True, ge=0, lt=1)] = 0.0
    """The dropout probability of the adapter's inputs."""
    modules: Annotated[list[Name], Field(min_length=1)] | None = None
    """The names of the layers to adapt, such as `[q_proj, v_proj]`. The default is every linear
    layer of the text model's blocks that each token passes through."""
    targets: Literal["all-linear"] | Names | None = None
    """The layers that the run adapts. A new run fills this in from `modules` or from the default
    rule, and keeps it when it resumes."""
    full_modules: Names | None = None
    """The modules that are trained in full beside the adapter, such as `[lm_head]`. As with PEFT's
    `modules_to_save`, tied embeddings become untied."""
    tokens: list[Annotated[int, Field(strict=True, ge=0)]] | None = None
    """The IDs of the tokens whose embeddings are trained. A new run adds those of its data that the
    base model has never learnt."""

    _serialize = omitted_if_none("full_modules", "tokens")

    __get_pydantic_json_schema__ = classmethod(with_short_form({"type": "integer", "minimum": 1}))

    @model_validator(mode="before")
    @classmethod
    def _from_rank(cls, found: object) -> object:
        return {"rank": found} if isinstance(found, int) else found

    @property
    def effective_alpha(self) -> float:
        """The value of `alpha`, or its default."""
        return self.alpha or 2 * self.rank


class LanguageModelSpec(SplitSpec):
    """Fine-tuning of a Hugging Face causal language model on conversations or text.

    >>> LanguageModelSpec(model="openai-community/gpt2", train="chats.jsonl").lora.rank
    8
    """

    kind: Literal["language_model"] = "language_model"
    """Selects the fine-tuning of a language model."""
    model: Name
    """The Hub ID or folder of the base model."""
    revision: Name | None = None
    """The branch, tag or commit of a model on the Hub. A run replaces it with the commit, or with
    the SHA-256 of a folder's weights, so that it always loads the same base model."""
    adapter: Name | None = None
    """The folder of a LoRA adapter for `model`, from which training starts. `lora` needs at least
    its rank, and also adapts its layers."""
    adapter_revision: Name | None = None
    """The SHA-256 of `adapter`, which a run fills in."""
    chat_template: Name | dict[str, str] | None = None
    """The text of a chat template that replaces the model's own."""
    train: str | Names
    """The conversations or texts: a file, a list or pattern of files, or a dataset on the Hub.
    A federation needs them only for `--simulate`."""
    validation: Annotated[float, Field(strict=True, ge=0, lt=1)] | Name | Names | None = None
    """The fraction of `train` that is held out, or a file of validation examples. By default 5% of
    the records are held out, but at most 200. With 0, the test loss is measured on training
    examples."""
    encoding: Encoding | None = None
    """The encoding of the files that are not in Unicode, such as `gb18030`. The command that writes
    the job detects it."""
    columns: dict[ColumnRole, Name] = Field(default_factory=dict)
    """Your own names for the parts of a record, such as `{prompt: ticket, response: reply}`."""
    keep: list[Name] = Field(default_factory=list)
    """The conditions that a response must meet to be trained on, such as `rating>=4`."""
    ignore: list[Name] = Field(default_factory=list)
    """The fields that have no meaning for training, such as a `label` that names a topic."""
    template_options: TemplateOptions = Field(default_factory=dict)
    """The options of the model's chat template, such as `{enable_thinking: false}`. The trained
    model is served with them too. Switches that you do not set are chosen to suit the data. Every
    template also takes `default_system_prompt`, for conversations without a system message."""
    template_date: Annotated[date, PlainSerializer(date.isoformat)] | None = None
    """The date in the examples, if the chat template writes one. A run sets it to the day on which
    it starts, so that its examples never change."""
    data_version: Literal[1, 2, 3, 4, 5] | None = None
    """The rules by which records become examples. With 1, responses that are marked as bad only
    cause a warning, and duplicates may be on both sides of the validation split. With 1 and 2, the
    examples of a thinking model may differ from its served prompts. Below 4, several rejected
    responses become one. Below 5, `max_length` is 1,024 by default, transcripts are plain texts,
    and a column of reasoning is left out. A new run uses 5 by default, and a resumed run keeps its
    version."""
    split_version: Literal[1, 2] | None = None
    """With 2, samples are held out by their content, and with 1 by their position. A new run uses 2
    by default, and a resumed run keeps its version."""
    model_version: Literal[1, 2] | None = None
    """With 2, the model is the class that its checkpoint names, and its encoders stay frozen. With
    1, it is the text-only class, and LoRA adapts what PEFT calls `all-linear`. A new run uses 2 by
    default, and a resumed run keeps its version."""
    max_length: Annotated[int, Field(strict=True, ge=2)] | None = None
    """The number of tokens after which a conversation is truncated, and a text is split. By
    default, every conversation has to fit the model's context."""
    longest_tokens: Annotated[int, Field(strict=True, ge=2)] | None = None
    """The length for which memory is planned without `max_length`. A run fills it in if an example
    has more than 1,024 tokens."""
    lora: LoraSpec | None = LoraSpec()
    """The rank or the settings of the LoRA adapter. With `null`, all weights are trained."""
    precision: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """The precision of the computation. With `auto`, a GPU uses bfloat16 if it has that type, and
    otherwise float16 with loss scaling. A CPU uses bfloat16 only if it is measured to be faster.
    Trained weights are always kept in float32."""
    stages: Annotated[int, Field(strict=True, ge=1)] | None = None
    """The number of agents among which the model's layers are split. By default, a model is split
    only if it does not fit into the memory of one agent."""
    bits: Literal[32, 16, 8, 4] | None = None
    """The bits in which each frozen weight is stored. 8 and 4 save memory, but change the model's
    outputs. By default, weights keep the precision of the model's files."""
    optimizer_bits: Literal["auto", 32, 8] | None = None
    """The bits of the state of `torch.optim:AdamW` when all weights are trained. The default is 32.
    With `auto`, which `finetune --full` writes, a run uses 8 if the model would otherwise be split
    across GPUs, or not fit at all. A resumed run keeps its bits."""
    max_grad_norm: Positive | None = 1.0
    """The norm to which the gradient is clipped. With `null`, it is not clipped."""
    evaluate_start: Flag | None = None
    """Whether a run that imitates responses also evaluates its initial weights, and withholds
    a result that is worse. The default is true."""
    trust_remote_code: Flag = False
    """Whether Python code that comes with the model may run."""
    dpo: DpoSpec | None = None
    """Trains on pairs of a chosen and a rejected response, instead of imitating responses."""
    grpo: GrpoSpec | None = None
    """Trains on the rewards of the model's own responses to prompts."""
    distillation: DistillationSpec | None = None
    """Trains on a teacher's scores of the model's own responses to prompts."""

    builder = "coterie.tasks.fine_tuning:LanguageModel"
    validates_itself = True

    _serialize = omitted_if_none(
        "encoding",
        "adapter",
        "adapter_revision",
        "chat_template",
        "evaluate_start",
        "split_version",
        "longest_tokens",
        "optimizer_bits",
    )

    @model_validator(mode="before")
    @classmethod
    def _with_former_length(cls, found: object) -> object:
        if isinstance(found, dict) and found.get("data_version") in (1, 2, 3, 4):
            return {**found, "max_length": found.get("max_length") or USUAL_TOKENS}
        return found

    @model_validator(mode="after")
    def _check_objective(self) -> LanguageModelSpec:
        if len(given := [key for key in OBJECTIVES if getattr(self, key)]) > 1:
            raise JobError(f"`{given[0]}` cannot be combined with `{given[1]}`. Use one of them.")
        if self.adapter and self.lora is None:
            raise JobError("`adapter` needs `lora`. To train all weights, use --full instead.")
        if self.optimizer_bits == 8 and self.lora:
            raise JobError(
                "`optimizer_bits` applies only when all weights are trained. Remove it, or store "
                "the frozen weights of LoRA in fewer bits with `bits`."
            )
        if not self.dpo and (roles := self.columns.keys() & {"chosen", "rejected"}):
            raise JobError(f"The column `{min(roles)}` needs the section `dpo`. Add it.")
        return self

    @property
    def evaluates_start(self) -> bool:
        """Whether the run imitates responses, and compares its result with its initial weights."""
        return self.evaluate_start is not False and not self.objective

    @property
    def objective(self) -> DpoSpec | GrpoSpec | DistillationSpec | None:
        """The section that replaces the imitation of responses, if there is one."""
        return self.dpo or self.online

    @property
    def online(self) -> GrpoSpec | DistillationSpec | None:
        """The section of an objective for which the model generates its own responses."""
        return self.grpo or self.distillation

    @property
    def temperature(self) -> float:
        """The number by which logits are divided when responses are sampled and trained on."""
        return self.grpo.temperature if self.grpo else 1.0

    @field_validator("keep")
    @classmethod
    def _check_conditions(cls, conditions: list[str]) -> list[str]:
        for text in conditions:
            Condition.parse(text)
        return conditions

    @property
    def chat_options(self) -> ChatOptions:
        """The keys that say how records are read."""
        version = self.data_version or 1  # Only the runs of earlier releases have none.
        return ChatOptions(
            self.columns,
            self.keep,
            self.ignore,
            version,
            version < 3,
            self.template_date,
            splits_by_content=self.splits_by_content,
            truncates=self.max_length is not None,
        )

    @property
    def planned_tokens(self) -> int:
        """The length of the longest example for which memory is planned."""
        return self.max_length or self.longest_tokens or USUAL_TOKENS

    @property
    def compute_bits(self) -> int | None:
        """The bits in which the model computes, unless each device chooses them."""
        return None if self.precision == "auto" else 32 if self.precision == "float32" else 16

    def with_plain_targets(self) -> LanguageModelSpec:
        """Fill in the LoRA targets of `model_version: 1`, which do not depend on the model."""
        if self.model_version != 1 or self.lora is None or self.lora.targets:
            return self
        lora = self.lora.model_copy(update={"targets": self.lora.modules or "all-linear"})
        return self.model_copy(update={"lora": lora})

    def with_prompts(self, resumed: LanguageModelSpec | None, today: date) -> LanguageModelSpec:
        """Fix the template's date for a new run, or take the date and options of a resumed one."""
        if resumed is None:
            return self.model_copy(update={"template_date": self.template_date or today})
        kept = {
            "template_options": resumed.template_options,
            "template_date": resumed.template_date,
        }
        options = {**resumed.template_options, **self.template_options}
        if options != resumed.template_options or self.template_date not in (
            None,
            resumed.template_date,
        ):
            raise JobError(
                "The system prompt, `task.template_options` and `task.template_date` cannot change "
                "when a run resumes, because the model has learned its prompts. Remove them, or "
                "start a new run."
            )
        return self.model_copy(update=kept)

    @property
    def scores(self) -> tuple[str, ...]:
        return (REWARD,) if self.grpo else ()

    def describe(self) -> str:
        return f"fine-tunes {self.model} on {', '.join(listed(self.train))}"

    @property
    def base_model(self) -> BaseModelRef:
        return BaseModelRef("model", self.model, self.revision, self.trust_remote_code)

    @property
    def model_paths(self) -> dict[str, list[str]]:
        names = {"model": self.model, "adapter": self.adapter}
        if self.distillation:
            names["distillation.teacher"] = self.distillation.teacher
            names["distillation.teacher_adapter"] = self.distillation.teacher_adapter
        return {key: [name] for key, name in names.items() if name is not None}

    @property
    def needed_packages(self) -> dict[str, str]:
        packages = {"transformers": "fine-tuning a language model"}
        if self.lora:
            packages["peft"] = "fine-tuning a language model"
        if self.lora and self.bits in (4, 8):
            packages["bitsandbytes"] = f"storing weights in {self.bits} bits"
        if self.optimizer_bits == 8:
            packages["bitsandbytes"] = "an optimizer state in 8 bits"
        return packages

    @property
    def can_be_split(self) -> bool:
        return True
