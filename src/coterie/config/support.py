"""The table of features that cannot be combined: what is refused or ignored, why, and what to do.

`check_job` and `ignored_settings` apply the rows that depend only on the job. A check that needs
more, such as the built model or the parsed strategy, lives next to that code and takes its text
from `unsupported`. The manual's page "What works with what" is generated from `RESTRICTIONS`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from coterie.errors import JobError

AnyJob = Any  # a `Job`, whose module imports this one
Condition = Callable[[AnyJob], object]

_REMOVE = "Remove it from the job file."


@dataclass(frozen=True)
class Restriction:
    """A feature that one kind of job does not support."""

    key: str
    feature: str
    reason: str
    remedy: str = _REMOVE
    kind: str = ""  # a plural noun phrase, such as "Federated jobs"
    is_ignored: bool = False  # whether such a job runs with a warning, instead of being refused
    applies: Condition | None = None  # None if the job alone does not tell

    def message(self, detail: str = "") -> str:
        """Return the error or warning. `detail` names the value that was found."""
        verb = "ignore" if self.is_ignored else "do not support"
        found = f" ({detail})" if detail else ""
        return f"{self.kind} {verb} {self.feature}{found}. {self.reason} {self.remedy}"


def _value(job: AnyJob, path: str) -> Any:
    """Return the value of a dotted key, or None if it is absent or has its default."""
    value: Any = job
    for key in path.split("."):
        field = getattr(type(value), "model_fields", {}).get(key)
        if field is None:
            return None
        value = getattr(value, key)
        default = field.get_default(call_default_factory=True)
    return None if value == default else value


def _setting(
    path: str, reason: str, remedy: str = _REMOVE, is_ignored: bool = False
) -> Restriction:
    """Return the row for a key that has to keep its default."""
    return Restriction(
        path, f"`{path}`", reason, remedy, "", is_ignored, lambda job: _value(job, path)
    )


def _group(name: str, kind: str, is_kind: Condition, *rows: Restriction) -> list[Restriction]:
    """Return the rows of one kind of job, with keys of the form `name/key`."""

    def both(has_feature: Condition | None) -> Condition | None:
        return None if has_feature is None else lambda job: is_kind(job) and has_feature(job)

    return [
        replace(row, key=f"{name}/{row.key}", kind=kind, applies=both(row.applies)) for row in rows
    ]


def _task_kind(job: AnyJob) -> str:
    return str(job.task.kind) if job.task else ""


def _precisions(job: AnyJob) -> set[str]:
    """Return the values of `precision` in a job's task and in its parts."""
    tasks = (job.task, *job.task.subtasks.values()) if job.task else ()
    return {task.precision for task in tasks}


def _has_16_bits(job: AnyJob, kind: str) -> bool:
    """Return whether a job asks for 16 bits for a task of this kind."""
    return any(
        task.kind == kind and job.with_own_precision(task).precision.endswith("16")
        for task in job.named_tasks.values()
    )


def _algorithm(job: AnyJob) -> str:
    return str(job.federation.algorithm) if job.federation else ""


def _follows_losses(job: AnyJob) -> bool:
    return bool(job.scheduler and job.scheduler.call.endswith(":ReduceLROnPlateau"))


def _sum_only(compares: str, remedy: str) -> list[Restriction]:
    """Return the rows that hold whenever only the sum of a round's updates may be used."""
    return [
        *(
            _setting(f"federation.{key}", compares, remedy)
            for key in ("rule", "max_weight_ratio", "max_norm_ratio")
        ),
        Restriction(
            "algorithm",
            "the algorithms `fednova` and `scaffold`",
            "They need more than the sum of the updates.",
            "Use `fedprox` or `fedadam`.",
            applies=lambda job: _algorithm(job) in ("fednova", "scaffold"),
        ),
        *(
            _setting(key, "An update has to count in the round it was drawn for.", remedy)
            for key in ("federation.buffer", "federation.max_staleness")
        ),
    ]


_OTHER_STRATEGY = "Choose another strategy, such as `local-sgd(8)`."
_OTHER_PLACE = "Choose another strategy, or set `task.place: everywhere`."
_NO_FLOAT16 = "Set it to `float32` or `bfloat16`."
_ONLY_FLOAT32 = "Set it to `float32`."
_NO_PIPELINE = "Choose a strategy without `Pipeline(...)`."
_RECORD_LEVEL = "Remove it, or set `privacy.unit: record`."
_MORE_AGENTS = "Remove it, or train with at least two agents."
_TIMING = "The result would depend on timing."
_NO_ROUNDS = "Each task trains its own model, so there are no synchronised rounds."
_OWN_LOOP = "A script builds its own model, optimizer and training loop."

_SCRIPTS = (
    _group(
        "script",
        "Jobs that run a script",
        lambda job: job.script,
        *(_setting(key, _OWN_LOOP) for key in ("task", "optimizer", "scheduler")),
        Restriction(
            "patience",
            "`until.patience`",
            "A script decides when to evaluate.",
            "Stop early in the script.",
            applies=lambda job: job.has_patience,
        ),
        _setting("baselines", "Coterie cannot repeat a script's loop with other shares."),
        Restriction("batch", "`batch`", "The script's own `DataLoader` sets the batch size."),
        Restriction(
            "agents.spares", "`agents.spares`", "A spare needs a task to build in advance."
        ),
        Restriction(
            "strategy",
            "pipelines or averaging by score",
            "A script trains the whole model, and need not report its loss.",
            "Choose another strategy, such as `diloco(32)`.",
        ),
        Restriction(
            "launcher",
            "scripts that start their own ranks",
            "Coterie starts the process of each rank.",
            "Call the training function directly, and read `RANK` and `WORLD_SIZE` in it.",
        ),
        Restriction(
            "torchrun",
            "shared batches if the script is for torchrun",
            "Its ranks and collectives need real processes.",
            "Remove `--script-mode`, or use `me.prepare` in place of DDP.",
        ),
        _setting("score_every", "The script decides when to evaluate.", is_ignored=True),
        Restriction(
            "loss_reduction",
            "`loss_reduction` together with real ranks",
            "Each rank trains on its own whole batches.",
            is_ignored=True,
            applies=lambda job: job.script_mode == "real-ranks" and _value(job, "loss_reduction"),
        ),
        Restriction(
            "restore_from",
            "`restore_from` together with shared batches",
            "It applies only to restarted real ranks.",
            is_ignored=True,
            applies=lambda job: job.script_mode == "shared-batches" and _value(job, "restore_from"),
        ),
    )
    + _group(
        "no-script",
        "Jobs without a script",
        lambda job: not job.script,
        _setting("ranks", "It sets the world size of a script that was written for torchrun."),
        _setting("script_mode", "It chooses how a script runs."),
        _setting("restore_from", "It chooses between a script's checkpoint and Coterie's."),
        _setting("loss_reduction", "It describes the loss of a script.", is_ignored=True),
    )
    + _group(
        "real-ranks",
        "Scripts with real ranks",
        lambda job: False,
        Restriction(
            "backup_on",
            "`backup_on` together with `--no-share-data`",
            "Their checkpoints hold variables such as the current batch.",
            "Remove one of them.",
        ),
        Restriction(
            "strategy",
            "strategies that do more than take equal local steps and compress",
            "Ranks cannot use unequal steps, a server, groups, gossip, fragments, overlap, "
            "`Prox`, `Only`, `Noise`, or `Clip` on gradients.",
            "Choose a strategy such as `diloco(32)` or `all-reduce-int8`, or use `me.prepare` in "
            "place of DDP.",
        ),
        Restriction(
            "model",
            "a strategy for anything but one plain DDP model",
            "The strategy becomes the communication hook of one model, which all ranks hold.",
            "Remove `--strategy`, or use one `DistributedDataParallel` without a hook of your own.",
        ),
        Restriction(
            "framework",
            "local steps if a library creates the DDP model",
            "The library may save on one rank between two synchronisations.",
            "Choose a strategy such as `all-reduce-int8`, or use shared batches if the script "
            "allows that.",
        ),
        Restriction(
            "optimizer",
            "local steps without an ordinary optimizer for the model's parameters",
            "Each rank must update the whole model with a `torch.optim.Optimizer`.",
            "Choose a strategy such as `all-reduce-int8`.",
        ),
    )
)

_REAL_RANKS = "Run the script with `--script-mode real-ranks`."
_SHARED_BATCHES = _group(
    "shared",
    "Scripts with shared batches",
    lambda job: False,
    Restriction(
        "sharding",
        "a sharded model or a distributed strategy of its own",
        "Each agent holds the whole model on one device, unlike with FSDP or DeepSpeed.",
        _REAL_RANKS,
    ),
    Restriction("fabric", "Lightning Fabric", "It forms its own process group.", _REAL_RANKS),
    Restriction(
        "trainer",
        "a trainer that generates or compares whole batches",
        "These include TRL's trainers for GRPO, RLOO, PPO, online DPO, KTO, BCO and distillation, "
        "and those of sentence-transformers.",
        _REAL_RANKS,
    ),
    Restriction(
        "argument",
        "a `Trainer` argument that lets each process decide alone",
        "These are `auto_find_batch_size` and `enable_jit_checkpoint`.",
        _REAL_RANKS,
    ),
    Restriction(
        "manual",
        "manual optimization",
        "Coterie shares the steps that Lightning takes on one gradient.",
        _REAL_RANKS,
    ),
    Restriction(
        "optimizers", "several optimizers", "A step applies one combined gradient.", _REAL_RANKS
    ),
    Restriction(
        "optimizer",
        "an optimizer that does more than step on a finished gradient",
        "Examples are optimizers with a closure, and schedule-free or layer-wise ones.",
        _REAL_RANKS,
    ),
    Restriction(
        "loader",
        "training data other than the batches of one ordinary `DataLoader`",
        "Agents must know the batches of a step in order to divide them.",
        _REAL_RANKS,
    ),
    Restriction(
        "stateful-loader",
        "a stateful `DataLoader`",
        "Coterie draws the batches, so the loader's own state would not advance.",
        _REAL_RANKS,
    ),
    Restriction(
        "loop",
        "a loop that does not train on each batch as it arrives",
        "Each batch needs its own `accelerator.backward`, and each step all of its batches.",
        _REAL_RANKS,
    ),
    Restriction(
        "gather",
        "values that are gathered during training",
        "Agents are not fixed ranks, so the result would cover only one agent.",
        _REAL_RANKS,
    ),
    Restriction(
        "callback",
        "Lightning's tuner, pruning or `StochasticWeightAveraging`",
        "They take steps or replace parameters outside of the shared training.",
        _REAL_RANKS,
    ),
    Restriction(
        "timed-validation",
        "a duration as `val_check_interval`",
        "Agents would validate after different steps.",
        _REAL_RANKS,
    ),
    Restriction(
        "second-training",
        "more than one training",
        "The agents share the steps of one model and optimizer.",
        _REAL_RANKS,
    ),
)

_KERAS = _group(
    "keras",
    "Keras scripts",
    lambda job: False,
    Restriction(
        "backend",
        "backends other than `torch`",
        "Agents exchange PyTorch's gradients.",
        "Set `KERAS_BACKEND=torch` before Keras is imported.",
    ),
    Restriction(
        "tensorflow",
        "TensorFlow's own operations",
        "The model runs on PyTorch.",
        "Use `keras.ops` instead. To prepare data with TensorFlow, install it.",
    ),
    Restriction(
        "loop",
        "training outside of `fit`",
        "Each agent would train alone.",
        "Call `model.fit`, or write a PyTorch loop with `coterie.join()`.",
    ),
    Restriction(
        "optimizers",
        "a second optimizer in `train_step`",
        "Agents share only the state of `model.optimizer`.",
        "Write a PyTorch loop with `coterie.join()`.",
    ),
    Restriction(
        "strategy",
        "local steps, asynchronous strategies or quorums",
        "Agents compute each loss together.",
        "Use `auto` or `all-reduce`.",
    ),
)

_SINGLE_AGENT = _group(
    "single",
    "Jobs with a single local agent",
    lambda job: (
        (job.agents.local, job.agents.remote, job.engine.kind) == (1, 0, "local") and not job.script
    ),
    Restriction(
        "strategy",
        "`strategy`",
        "Nothing is synchronised, compressed, clipped or given noise.",
        _MORE_AGENTS,
        is_ignored=True,
        applies=lambda job: job.strategy != "auto" and not job.deterministic,
    ),
    _setting("baselines", "There is nothing to compare the agent with.", _MORE_AGENTS, True),
    *(
        _setting(key, "The agent trains in the process that you started.", _MORE_AGENTS, True)
        for key in ("drill", "agents.spares")
    ),
)

_SEPARATE_TASKS = _group(
    "separate",
    "Separate tasks",
    lambda job: _task_kind(job) == "separate",
    _setting("exact", "Each agent trains its own model, so there is no strategy to limit."),
    _setting("trade_quality", _NO_ROUNDS),
    *(
        _setting(key, _NO_ROUNDS)
        for key in ("strategy", "baselines", "deterministic", "agents.spares", "agents.use_all")
    ),
    Restriction(
        "kind",
        "this type of task",
        "Only supervised, prototype and reinforcement learning tasks can exchange knowledge.",
        "Train it alone, or as part of a `MultiTask`.",
    ),
)

_REINFORCEMENT = _group(
    "reinforcement",
    "Separate reinforcement learning tasks",
    lambda job: False,
    Restriction(
        "groups",
        "`knowledge.groups: auto`",
        "Groups are found by comparing tasks on their samples.",
        "List the groups by name.",
    ),
    Restriction(
        "codec",
        "`knowledge.codec` for transitions, tables or policies",
        "Error feedback would add the error of one row to another.",
        "Remove it, and lower `knowledge.max_bytes` instead.",
    ),
)

_PRECISIONS = (
    _group(
        "policies",
        "Reinforcement learning tasks",
        lambda job: True,
        Restriction(
            "precision",
            "a `precision` of 16 bits",
            "It would round away the small differences of values from which they learn.",
            _ONLY_FLOAT32,
            applies=lambda job: _has_16_bits(job, "reinforcement"),
        ),
    )
    + _group(
        "clustering",
        "Clustering tasks",
        lambda job: True,
        Restriction(
            "precision",
            "a `precision` of 16 bits",
            "It would round the centres and the counts of their samples.",
            _ONLY_FLOAT32,
            applies=lambda job: _has_16_bits(job, "clusters"),
        ),
    )
    + _group(
        "several",
        "Jobs with several tasks",
        lambda job: _task_kind(job) in ("multi", "separate"),
        Restriction(
            "float16",
            "`precision: float16`",
            "They combine several losses and gradients, which share no loss scale.",
            _NO_FLOAT16,
            applies=lambda job: "float16" in _precisions(job),
        ),
        Restriction(
            "head-precision",
            "a `precision` for a single head",
            "The heads share the pass through the trunk.",
            "Set `task.precision` instead.",
            applies=lambda job: (
                _task_kind(job) == "multi"
                and any(head.precision != "auto" for head in job.task.tasks.values())
            ),
        ),
    )
)

_ONE_MODEL = _group(
    "one-model",
    "Jobs that train one model",
    lambda job: _task_kind(job) != "separate",
    _setting(
        "knowledge",
        "Knowledge is exchanged between separate tasks.",
        "Remove it, or set `task: {kind: separate, tasks: ...}`.",
    ),
)

_PLACED_TASKS = _group(
    "place",
    "Multi-task jobs with `task.place`",
    lambda job: _value(job, "task.place"),
    Restriction(
        "asynchronous",
        "asynchronous strategies",
        "All agents that own a task have to synchronise in the same round.",
        _OTHER_PLACE,
    ),
    Restriction(
        "noise", "noise together with `Only(...)`", "It would not cover the heads.", _OTHER_PLACE
    ),
    Restriction(
        "groups",
        "fast-link groups or pipelines together with `Only(...)`",
        "The heads would not be synchronised among their owners.",
        _OTHER_PLACE,
    ),
    Restriction(
        "equal",
        "the baseline `equal`",
        "A task is trained by its owners whatever the shares are.",
        "Remove `equal` from `baselines`.",
    ),
)

_FEDERATIONS = _group(
    "federation",
    "Federated jobs",
    lambda job: job.federation,
    _setting("script", "Guests run a task, and are never sent a script."),
    Restriction(
        "task.precision",
        "`task.precision: float16`, except for language models",
        "Guests do not scale the loss of other tasks.",
        _NO_FLOAT16,
        applies=lambda job: _task_kind(job) != "language_model" and "float16" in _precisions(job),
    ),
    Restriction(
        "task.forecast",
        "forecasts",
        "A sample of a forecast reads many records.",
        "Train without `federation`.",
        applies=lambda job: getattr(job.task, "forecast", None),
    ),
    Restriction(
        "task.columns",
        "columns with `factors`",
        "The job would send their IDs to every guest.",
        "Remove `factors` and `categories` from these columns, so that their IDs are hashed.",
        applies=lambda job: any(column.factors for column in getattr(job.task, "inputs", ())),
    ),
    Restriction(
        "task.split_column",
        "splits by time or by group",
        "Each guest holds out its own samples.",
        "Remove `task.split` and `task.split_column`.",
        applies=lambda job: getattr(job.task, "split_column", None),
    ),
    Restriction(
        "task.pretrained",
        "`task.pretrained`",
        "Guests are not sent a pretrained model's tokenizer and configuration.",
        "Remove it to train word embeddings from scratch.",
        applies=lambda job: _task_kind(job) == "table" and getattr(job.task, "pretrained", None),
    ),
    Restriction(
        "share_data",
        "`share_data`",
        "Samples never leave the machine that has them.",
        applies=lambda job: job.share_data,
    ),
    _setting("backup_on", "Guests are not trusted with a copy of the run."),
    _setting("exact", "Guests take local steps, which differ from training on one machine."),
    _setting("trade_quality", "The job sets the local steps of its guests."),
    Restriction(
        "strategy",
        "strategies that do more than compress",
        "The `federation` section sets the local steps, the aggregation rule and the algorithm.",
        "Use a codec and a plain `Reduce()`, such as `all-reduce-int8` or "
        "`chain(ErrorFeedback(TopK(0.05)), Reduce())`.",
    ),
    Restriction(
        "sparse",
        "`TopK` or `ChunkTopK` with a rule other than `mean` or `fltrust`",
        "Guests send different coordinates, so the median of most coordinates would be zero.",
        "Use a dense codec, such as `Int8` or `Int4`.",
    ),
    Restriction(
        "scheduler.every",
        "schedulers with `every: step`",
        "Guests take different numbers of steps, so the scheduler steps once in each round.",
        "Remove `every`, and give the schedule's lengths in rounds.",
        applies=lambda job: _value(job, "scheduler.every"),
    ),
    Restriction(
        "plateau",
        "`ReduceLROnPlateau`",
        "The learning rate is computed from the round's number alone.",
        "Choose a scheduler with a fixed schedule.",
    ),
    *(
        _setting(key, "It concerns agents, and a federation has guests instead.")
        for key in ("agents", "engine", "baselines", "drill")
    ),
    Restriction(
        "task.kind",
        "this kind of task",
        "Guests train supervised tasks, tables, autoencoders and language models only.",
        "Change `task.kind`, or remove `federation`.",
        applies=lambda job: (
            _task_kind(job) not in ("supervised", "table", "autoencoder", "language_model")
        ),
    ),
    Restriction(
        "task.lora",
        "full fine-tuning of a language model",
        "Guests would send all of its weights in each round.",
        "Train a LoRA adapter.",
        applies=lambda job: getattr(job.task, "lora", True) is None,
    ),
    _setting(
        "task.chat_template",
        "A template is code, which guests are never sent.",
        "Save it in the model's folder instead.",
    ),
    Restriction(
        "task.bits",
        "`task.bits` or `task.stages` for a language model",
        "Each guest loads the whole base model as it is stored.",
        applies=lambda job: (
            _task_kind(job) == "language_model"
            and (_value(job, "task.bits") or _value(job, "task.stages"))
        ),
    ),
    Restriction(
        "scored_by",
        "`federation.personal` with `scored_by: guests`",
        "No guest would evaluate the model that the owner keeps.",
        "Give the owner `task.train` and `task.test`, or remove `personal`.",
        applies=lambda job: all(_value(job, f"federation.{k}") for k in ("personal", "scored_by")),
    ),
    Restriction(
        "auroc",
        "the built-in `auroc` in `best` or `until` with `scored_by: guests`",
        "It needs the predictions for all samples in one place.",
        "Use another metric.",
        applies=lambda job: (
            _value(job, "federation.scored_by")
            and _task_kind(job) != "supervised"
            and "auroc" in (*job.until, job.best and job.best.metric)
        ),
    ),
    Restriction(
        "until",
        "`best`, or limits other than rounds and minutes, if nobody scores the rounds",
        "Guests do not score them with `privacy` or `share_scores: false`.",
        "Remove the setting, or give the owner test data.",
        applies=lambda job: (
            job.federation
            and job.federation.scored_by == "guests"
            and (job.privacy or job.federation.share_scores is False)
            and (job.best or job.until.keys() - {"rounds", "minutes"})
        ),
    ),
    Restriction(
        "closure",
        "optimizers that need a closure",
        "A guest computes one gradient for each step.",
        "Use an optimizer such as `torch.optim:SGD`.",
    ),
    Restriction(
        "train",
        "`coterie train`, `coterie plan` or `coterie simulate`",
        "These commands are for agents.",
        "Use `coterie federate`, with `--simulate` to try the job on this machine.",
    ),
    Restriction(
        "cluster",
        "Slurm or KubeRay",
        "These start agents, whereas guests connect from their own machines.",
        "Use `coterie federate`, or `coterie deploy kubernetes` without `--using kuberay`.",
    ),
    Restriction(
        "proximal_mu",
        "`federation.proximal_mu` without FedProx",
        "No other algorithm has a proximal term.",
        "Remove it, or set `federation.algorithm: fedprox`.",
        is_ignored=True,
        applies=lambda job: _value(job, "federation.proximal_mu") and _algorithm(job) != "fedprox",
    ),
    Restriction(
        "local_epochs",
        "`federation.local_epochs` together with `federation.local_steps`",
        "The number of steps takes precedence.",
        "Remove one of them.",
        is_ignored=True,
        applies=lambda job: all(_value(job, f"federation.local_{x}") for x in ("epochs", "steps")),
    ),
    Restriction(
        "masked_norm",
        "`federation.masked_norm` without secure aggregation or with guest-level privacy",
        "Updates are then limited by `federation.max_norm_ratio` or `privacy.clip`.",
        is_ignored=True,
        applies=lambda job: (
            _value(job, "federation.masked_norm")
            and not (job.privacy and job.privacy.secure_aggregation > job.privacy.protects_guests)
        ),
    ),
)

_GRADIENT_SUMS = _group(
    "gradient-sums",
    "The algorithms `fednova` and `scaffold`",
    lambda job: _algorithm(job) in ("fednova", "scaffold"),
    Restriction(
        "optimizer",
        "optimizers other than SGD without momentum",
        "They treat an update as a sum of gradients.",
        "Use plain `torch.optim:SGD`, or the algorithm `fedprox`.",
    ),
)

_SCAFFOLD = _group(
    "scaffold",
    "Federations with the algorithm `scaffold`",
    lambda job: _algorithm(job) == "scaffold",
    *(
        _setting(
            f"federation.{key}",
            "The server's control variate has to be the plain mean of the guests' current ones.",
            "Remove it, or use the algorithm `fedprox`.",
        )
        for key in ("rule", "max_staleness")
    ),
    Restriction(
        "federation.buffer",
        "`federation.buffer` with late updates",
        "The server's control variate has to be the plain mean of the guests' current ones.",
        "Remove it, or use the algorithm `fedprox`.",
        applies=lambda job: job.federation and job.federation.staleness_limit,
    ),
    _setting(
        "strategy",
        "With compressed updates, the control variates of guests and server would drift apart.",
        "Remove it, or use the algorithm `fedprox`.",
    ),
    _setting(
        "scheduler",
        "The control variates are measured in steps of one fixed learning rate.",
        "Remove it, or use the algorithm `fedprox`.",
    ),
)

_NO_FEDERATION = _group(
    "agents",
    "Jobs without `federation`",
    lambda job: not job.federation,
    _setting(
        "privacy",
        "It protects the guests of a federation.",
        "Add `federation: {guests: 10}`, and start the job with `coterie federate`.",
    ),
    Restriction(
        "kubeedge",
        "KubeEdge",
        "Agents pause whenever they cannot reach the coordinator.",
        "Add `federation: {guests: [north, south]}`, with one guest for each edge node.",
    ),
)

_PRIVACY = _group(
    "privacy",
    "Federations with `privacy`",
    lambda job: job.privacy,
    _setting("federation.share_scores", "A guest's loss and metrics would be sent unprotected."),
)

_DIFFERENTIAL_PRIVACY = _group(
    "epsilon",
    "Federations with `privacy.epsilon`",
    lambda job: _value(job, "privacy.epsilon"),
    _setting("deterministic", "Noise that can be reproduced can be subtracted."),
    Restriction(
        "task.precision",
        "`task.precision: bfloat16`, except for language models",
        "Rounding could take the gradient of a record beyond its clipping norm.",
        _ONLY_FLOAT32,
        applies=lambda job: _task_kind(job) != "language_model" and "bfloat16" in _precisions(job),
    ),
    Restriction(
        "batch-norm",
        "layers that use batch statistics",
        "They learn from records without passing through the clipped gradient.",
        "Replace the layer with GroupNorm or LayerNorm.",
    ),
    Restriction(
        "max_norm",
        "embeddings with `max_norm`",
        "It rescales the rows that are looked up, which reveals them.",
        "Remove `max_norm` from the layer.",
    ),
)

_SECURE_AGGREGATION = _group(
    "secure",
    "Federations with secure aggregation",
    lambda job: _value(job, "privacy.secure_aggregation"),
    *_sum_only("It compares single updates, which the masks hide.", "Remove one of the two."),
    _setting(
        "strategy",
        "Masks cover every value in full precision, so uploads cannot be compressed.",
        "Remove it. You can still set `federation.download`.",
    ),
    Restriction(
        "cohort",
        "`federation.cohort` together with guest-level privacy",
        "The draw has to be secret, but guests that mask their updates together know each other.",
        _RECORD_LEVEL,
        applies=lambda job: (
            job.privacy
            and job.federation
            and job.privacy.protects_guests
            and job.federation.cohort_size < job.federation.num_guests
        ),
    ),
)

_GUEST_PRIVACY = _group(
    "guest-privacy",
    "Federations with guest-level privacy",
    lambda job: job.privacy and job.privacy.protects_guests and not job.privacy.secure_aggregation,
    *_sum_only("The noise hides a guest in a plain mean only.", _RECORD_LEVEL),
    _setting("federation.quorum", "A failed round would show how many were drawn.", _RECORD_LEVEL),
    Restriction(
        "feedback",
        "error feedback",
        "Residuals are stored without noise, and show in which rounds a guest was drawn.",
        "Use the codec alone, such as `chain(Int8(), Reduce())`.",
    ),
)

_FLOWER = _group(
    "flower",
    "Clients of a Flower server",
    lambda job: False,
    Restriction(
        "privacy",
        "guest-level privacy or secure aggregation",
        "Both need Coterie's own coordinator.",
        "Set `privacy.unit: record`, without `secure_aggregation`.",
    ),
    Restriction(
        "algorithm",
        "personal parameters, or algorithms other than `fedavg` and `fedprox`",
        "The server receives whole models and decides how to combine them.",
    ),
    Restriction(
        "server",
        "`scheduler` or `federation.download`",
        "Coterie's own server computes the schedule and compresses the model.",
    ),
)

_DETERMINISTIC = _group(
    "deterministic",
    "Jobs with `deterministic: true`",
    lambda job: job.deterministic,
    Restriction(
        "auto",
        "`strategy: auto`",
        "Its choice depends on measurements.",
        "Name a strategy, such as `local-sgd(8)`.",
        applies=lambda job: job.strategy == "auto" and not job.federation,
    ),
    Restriction(
        "precision",
        "`task.precision: float16`, or `auto` for a language model",
        "The loss scale of the first depends on earlier steps, and the second on the device.",
        _NO_FLOAT16,
        applies=lambda job: (
            "float16" in _precisions(job)
            or (_task_kind(job) == "language_model" and job.task.precision == "auto")
        ),
    ),
    _setting("baselines", "Their length depends on measurements."),
    Restriction(
        "plateau",
        "`ReduceLROnPlateau`",
        "It depends on when losses are reported.",
        "Choose a scheduler with a fixed schedule.",
        applies=_follows_losses,
    ),
    Restriction("asynchronous", "asynchronous updates", _TIMING, _OTHER_STRATEGY),
    Restriction("quorum", "rounds that continue without late agents", _TIMING, _OTHER_STRATEGY),
    Restriction("dynamic", "local steps that follow the agents' speed", _TIMING, _OTHER_STRATEGY),
    Restriction("overlap", "updates that overlap with training", _TIMING, _OTHER_STRATEGY),
    Restriction("noise", "secret noise", "It differs in every run.", _OTHER_STRATEGY),
)

_FIXED_ROUNDS = "Replace `Timed` with `Every`."
_OPTIMIZERS = (
    _group(
        "closure",
        "Optimizers and tasks that compute the loss several times in a step",
        lambda job: False,
        Restriction(
            "strategy",
            "strategies that share gradients",
            "They cannot step on a shared gradient, even within a fast-link group or a pipeline.",
            "Choose a strategy with local steps, such as `local-sgd(8)`.",
        ),
    )
    + _group(
        "counted-steps",
        "Scripts for transformers' Trainer or Accelerate",
        lambda job: False,
        Restriction(
            "strategy",
            "DyLU, asynchronous strategies, quorums, fast-link groups or pipelines",
            "Every agent has to pass through the same steps exactly once.",
            "Choose a strategy such as `all-reduce` or `local-sgd(8)`.",
        ),
    )
    + _group(
        "timed",
        "Strategies with `Timed`",
        lambda job: False,
        Restriction(
            "script",
            "scripts that use neither transformers' Trainer nor Accelerate",
            "A script's own schedules and counters need the same steps on every agent.",
            _FIXED_ROUNDS,
        ),
        Restriction(
            "hooks",
            "Lightning modules",
            "Their hooks and schedules need the same steps on every agent.",
            _FIXED_ROUNDS,
        ),
        Restriction(
            "stream",
            "datasets that can only be read in order",
            "An agent could not go back to take over samples of another one.",
            _FIXED_ROUNDS,
        ),
        Restriction(
            "place",
            "tasks that are placed on some of the agents",
            "Every agent must be able to train on every sample.",
            _FIXED_ROUNDS,
        ),
        Restriction(
            "falling-rate",
            "optimizers whose learning rate falls by itself",
            "Their later steps cannot correct a result that arrives late.",
            _FIXED_ROUNDS,
        ),
        Restriction(
            "optimizer",
            "`scaled=True` with optimizers other than SGD, Adam and AdamW",
            "Scaled steps are only known to keep the quality of these.",
            "Remove `scaled=True`.",
        ),
    )
    + _group(
        "falling-rate",
        "Optimizers whose learning rate falls by itself",
        lambda job: False,
        Restriction(
            "strategy",
            "strategies with outer momentum",
            "They cannot correct an early overshoot.",
            "Choose a strategy such as `local-sgd(8)`, or an optimizer such as `torch.optim:SGD`.",
        ),
    )
)

_PIPELINES = _group(
    "pipeline",
    "Pipelines",
    lambda job: False,
    Restriction(
        "batch",
        "batches other than `(inputs, targets)`",
        "The first stage needs the inputs, and the last stage the targets.",
        _NO_PIPELINE,
    ),
    Restriction(
        "loss",
        "losses that need more than the outputs and targets",
        "The last stage has nothing else.",
        _NO_PIPELINE,
    ),
    Restriction(
        "precision", "a `task.precision` of 16 bits", "Their stages use float32.", _NO_PIPELINE
    ),
)

_SPLITS = _group(
    "split",
    "Split models",
    lambda job: False,
    Restriction("strategy", "`strategy`", "Their replicas sum their gradients in every step."),
    Restriction(
        "deterministic",
        "`deterministic`",
        "Their micro-batches depend on measured speeds, which changes the rounding.",
    ),
    Restriction("baselines", "`baselines`", "A baseline needs the whole model on each agent."),
    Restriction(
        "images",
        "images in conversations",
        "No stage holds the vision encoder.",
        "Use an agent that can hold the whole model, without --stages and --bits.",
    ),
    Restriction(
        "agents.spares",
        "`agents.spares`",
        "Any agent that the plan does not need already stands by.",
        "Raise `agents.local` instead.",
    ),
    Restriction(
        "agents.use_all",
        "`agents.use_all`",
        "The number of stages determines how many agents take part.",
        "Set `task.stages` instead.",
    ),
)

_POST_TRAINING = _group(
    "post-training",
    "DPO, GRPO and distillation",
    lambda job: _task_kind(job) == "language_model" and job.task.objective,
    _setting("federation", "The owner's machine prepares every step."),
    _setting("task.lora.dropout", "It would make two passes over the same tokens differ."),
    Restriction(
        "images",
        "images",
        "The model would not see them.",
        "Remove them, or pass --ignore with the name of their field.",
    ),
    Restriction(
        "commands",
        "commands that build the task in one process, such as `coterie simulate`",
        "Their steps need the pool of agents.",
        "Use `coterie train`.",
    ),
) + _group(
    "online",
    "GRPO and distillation",
    lambda job: _task_kind(job) == "language_model" and job.task.online,
    Restriction(
        "full",
        "training all weights",
        "Generators receive only the adapter after each step.",
        "Remove --full, or set `task.lora`.",
        applies=lambda job: job.task.lora is None,
    ),
    _setting("backup_on", "A backup would lack the rewards, the tools and the teacher."),
    Restriction(
        "deploy",
        "predicting their resources on Kubernetes or Slurm",
        "The memory of an agent depends on its roles.",
        "Put the files of rewards and tools into the image.",
    ),
    Restriction(
        "max_lag",
        "`max_lag` together with `exact`",
        "An exact run has no lag.",
        "Remove one of them.",
        is_ignored=True,
        applies=lambda job: job.exact and _value(job.task.online, "max_lag"),
    ),
    Restriction(
        "max_turns",
        "`max_turns` without tools",
        "A response then has one turn.",
        "Remove it, or add --tool.",
        is_ignored=True,
        applies=lambda job: _value(job.task.online, "max_turns") and not job.task.online.tools,
    ),
    _setting("score_every", "They evaluate by steps.", "Set `evaluate_every` in their section."),
    Restriction(
        "test_loss",
        "`best: test_loss` or ReduceLROnPlateau with rewards",
        "The loss of GRPO does not measure progress.",
        applies=lambda job: (
            job.task.grpo
            and (_follows_losses(job) or (job.best and job.best.metric == "test_loss"))
        ),
    ),
)

_CLUSTERS = _group(
    "ray",
    "Jobs on a Ray cluster",
    lambda job: job.engine.kind == "ray",
    *(
        _setting(key, "It concerns agents that are started on this machine.")
        for key in ("agents.speeds", "agents.spares", "drill")
    ),
    _setting("backup_on", "Ray's agents keep no files.", "Keep the runs on shared storage."),
) + _group(
    "deploy",
    "Jobs on Kubernetes or Slurm",
    lambda job: False,
    Restriction(
        "task.place",
        "agent names in `task.place`",
        "The cluster chooses the names.",
        "Add `--set task.place=auto`.",
    ),
    Restriction(
        "serve",
        "`--serve` together with `--weights`, KubeEdge or separate tasks",
        "It serves the one model on the training volume.",
        "Deploy a finished run instead, by naming RUN or RUN/TASK in place of the job.",
    ),
)

_SLURM = _group(
    "slurm",
    "Deployments on Slurm",
    lambda job: False,
    Restriction(
        "serving",
        "serving a model",
        "A batch job has a time limit, and no lasting address for clients.",
        "Use `coterie deploy kubernetes`, or run `coterie serve` in an allocation.",
    ),
)

_NAMED_BLOCKS = _group(
    "blocks",
    "Federated jobs and jobs with several tasks",
    lambda job: job.federation or hasattr(job.task, "tasks"),
    Restriction(
        "task.blocks",
        "`blocks`",
        "Each of their agents holds a whole model.",
        applies=lambda job: any(
            _value(task, "blocks") for task in (job.task, *getattr(job.task, "tasks", {}).values())
        ),
    ),
)

_SERVERS = (
    _group(
        "serve",
        "Servers",
        lambda job: False,
        Restriction(
            "replicas",
            "`--replicas` together with `--agents`",
            "With `--agents`, the server chooses its replicas.",
            "Remove `--replicas`.",
        ),
        Restriction(
            "joining",
            "`--use` or `--model` together with `--listen` or `--invite`",
            "Other machines build the model from the run's `job.yaml`.",
            "Set `task.use` or `task.model` in that file instead.",
        ),
    )
    + _group(
        "serve-ray",
        "Servers with `--engine ray`",
        lambda job: False,
        Restriction(
            "split",
            "`--stages`, `--agents`, `--memory` or `--bits`",
            "Each Ray node holds the whole model.",
            "Remove the option, or serve without Ray.",
        ),
        Restriction(
            "draft",
            "`--draft`",
            "Ray's nodes receive the weights of a single model.",
            "Remove the option, or serve without Ray.",
        ),
        Restriction(
            "joining",
            "`--listen` or `--invite`",
            "They get their machines from the cluster.",
            "Remove the option.",
        ),
        Restriction(
            "grpc",
            "`--grpc-port`",
            "Ray's own proxies receive the requests.",
            "Remove the option, or serve without Ray.",
        ),
    )
    + _group(
        "serve-several",
        "Servers of several adapters",
        lambda job: False,
        Restriction(
            "bases",
            "different base models",
            "They load one base model for all adapters.",
            "Start a server for each base model.",
        ),
        Restriction(
            "kinds",
            "anything but plain LoRA on the linear layers of a language model",
            "The weights of the base model must be the same for all adapters.",
            "Start a separate server for that model.",
        ),
        Restriction(
            "machines",
            "`--stages`, `--agents`, `--memory`, `--listen`, `--invite` or `--engine ray`",
            "Stages and other machines receive the weights of a single run.",
            "Remove the option, or start a server for each adapter.",
        ),
        Restriction(
            "options",
            "`--name` or `--model`",
            "Each adapter has the name of its run or folder, and names its own base model.",
            "Remove the option.",
        ),
    )
    + _group(
        "serve-split",
        "Servers of a split model",
        lambda job: False,
        Restriction(
            "images",
            "images in conversations",
            "No stage holds the vision encoder.",
            "Remove the image, or serve the whole model.",
        ),
        Restriction(
            "logits",
            "a language model's logits, or generation settings such as beam search",
            "The stages return only the tokens that they sample.",
            "Send the request to `/v1/completions` instead.",
        ),
        Restriction(
            "use",
            "a language model's `--use` keys other than `chat_template`, `columns`, `max_tokens`, "
            "`separate_reasoning`, `template_options` and `tokenizer`",
            "A split language model only generates text.",
            "Remove the key from `--use`.",
        ),
        Restriction(
            "adapter",
            "adapter folders",
            "The stages load an adapter only from the run that trained it.",
            "Serve that run, or merge the folder with `coterie export FOLDER --to huggingface "
            "--merge`.",
        ),
        Restriction(
            "inputs",
            "inputs other than one tensor, except in a causal language model",
            "Each stage receives only the output of the previous one.",
            "Serve the model without `--stages`.",
        ),
    )
)

RESTRICTIONS: dict[str, Restriction] = {
    row.key: row
    for row in (
        *(*_SCRIPTS, *_SHARED_BATCHES, *_KERAS, *_SINGLE_AGENT, *_SEPARATE_TASKS, *_REINFORCEMENT),
        *(*_ONE_MODEL, *_PRECISIONS, *_SPLITS, *_POST_TRAINING),
        *(*_FEDERATIONS, *_GRADIENT_SUMS, *_SCAFFOLD, *_NO_FEDERATION, *_PRIVACY),
        *(*_DIFFERENTIAL_PRIVACY, *_SECURE_AGGREGATION, *_GUEST_PRIVACY, *_FLOWER),
        *(
            *_PLACED_TASKS,
            *_DETERMINISTIC,
            *_OPTIMIZERS,
            *_PIPELINES,
            *_CLUSTERS,
            *_SLURM,
            *_NAMED_BLOCKS,
        ),
        *_SERVERS,
    )
}


def unsupported(key: str, detail: str = "") -> str:
    """Return the message of a row, for a check that is made elsewhere.

    >>> unsupported("script/batch", "found 4")
    "Jobs that run a script do not support `batch` (found 4). The script's own `DataLoader` sets \
the batch size. Remove it from the job file."
    """
    return RESTRICTIONS[key].message(detail)


def check_job(job: AnyJob) -> None:
    """Raise JobError for the first unsupported combination in a job."""
    for row in RESTRICTIONS.values():
        if not row.is_ignored and row.applies and row.applies(job):
            raise JobError(row.message())


def ignored_settings(job: AnyJob) -> list[str]:
    """Return a warning for each setting that has no effect on a job."""
    rows = RESTRICTIONS.values()
    return [row.message() for row in rows if row.is_ignored and row.applies and row.applies(job)]
