"""The `[policy]` section of a worker's settings: the limits that a site enforces, and its privacy budget.

The field docstrings are the source of the settings reference.
"""

from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, create_model, model_validator

from raflora.common.lora.head_statistics import MIN_CLASS_RECORDS
from raflora.common.reports.quantities import SWITCHED
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.settings import Section
from raflora.common.tasks import TASKS
from raflora.worker.migrate import current_policy

LAYER_NAME = r"^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*$"  # no regular expressions: matching one can take unbounded time
Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
LayerName = Annotated[str, Field(pattern=LAYER_NAME)]
KNOWN_TASKS = tuple(TASKS)
TaskName = Annotated[str, Field(pattern=f"^({'|'.join(KNOWN_TASKS)})$")]


class PrivacyPolicy(Section):
    """Differential privacy, per person if the data has groups and otherwise per record. The privacy budget covers
    everything that this worker and those that share its `privacy_ledger` ever train: the noised sums of a private
    federation, and DP-SGD in any other.

    Without this section, training is not differentially private.
    """

    epsilon: float = Field(gt=0, le=100)
    """Total privacy budget (epsilon); the noise multiplier is derived from it. Smaller is more private, and typical
    values are 1 to 8."""
    delta: float | None = Field(default=None, ge=1e-9, lt=1)
    """Delta of the (epsilon, delta) guarantee: the probability that the guarantee fails. Unset: 1 / (10 x number of
    training records), and at most 1e-5 if that number has noise or the federation is private."""
    rounds: int | None = Field(default=None, ge=1, le=100_000)
    """Total number of rounds over which the privacy budget is spread. Unset: the number that the coordinator
    announces."""
    clip: float = Field(default=1.0, gt=0)
    """Clipping norm for per-sample gradients in DP-SGD. The standard deviation of the noise is this norm times the
    noise multiplier."""
    metrics: Literal["withheld", "noised", "rounded", "exact"] = "withheld"
    """How losses and accuracies, which the privacy budget does not cover, are reported to the coordinator: not at
    all, rounded to two significant digits, or exactly. With any value but `withheld`, a private federation gets noised
    test counts instead, which the budget covers; `noised` allows only those."""
    num_examples: Literal["rounded", "exact"] = "rounded"
    """How the sizes of the splits are reported to the coordinator. `rounded`: as counts of persons or records, with
    noise that the budget covers, and rounded down to two significant digits. `exact`: outside the guarantee."""
    shared_noise: bool = False
    """In a private federation, add only a part of the noise, and rely on the other sites for the rest. The guarantee
    then holds only if fewer than a third of the sites in each sum collude with the coordinator."""
    require_consistency_round: bool = False
    """With `shared_noise`, do not rely on the coordinator to follow the protocol: the worker needs
    `policy.allowed_keys`, and adds the whole noise to any sum whose members do not all sign the list of arrivals.
    Joining sets it with `shared_noise`."""

    @property
    def withholds_metrics(self) -> bool:
        """Whether no loss or accuracy may leave the site without noise."""
        return self.metrics in ("withheld", "noised")


if TYPE_CHECKING:
    _SumSwitches = Section
else:  # one switch for each sum over sites
    _SumSwitches = create_model(
        "_SumSwitches",
        __base__=Section,
        **{one.setting: (bool | None, Field(default=None, description=one.description)) for one in SWITCHED},
    )


class SitePolicy(_SumSwitches):
    """Limits that the site enforces. The worker refuses anything outside them, whatever the coordinator requests.

    For every `allowed_*` list, unset allows any value and `[]` allows none. An unset `may_send_*` switch is on, unless
    its description says otherwise. It is off if a switch that it follows is off, or if this worker has already joined
    without offering that item.
    """

    allowed_federations: tuple[str, ...] | None = None
    """Names of the federations that this worker may join."""
    allowed_manifests: tuple[Digest, ...] | None = None
    """Digests of the allowed manifests, as shown by `raflora status`. A manifest digest pins the model, the adapted
    layers, the aggregation method and the initial training settings, which the operator can change later. With
    `privacy`, it also pins the steps and the batch size."""
    allowed_initial_adapters: tuple[Digest, ...] | None = None
    """SHA-256 digests of the `adapter_model.safetensors` files that a federation may start from. `[]` forbids warm
    starts."""
    allowed_base_models: tuple[Digest, ...] | None = None
    """Digests of the weights of the allowed base models; model names are ignored."""
    allowed_tasks: tuple[TaskName, ...] | None = None
    """Allowed task types, such as `sequence-classification` or `causal-lm`."""
    allowed_target_modules: tuple[LayerName, ...] | None = None
    """Layers that LoRA may adapt, by full name or suffix: `query` also allows `attention.query`, but not
    `all-linear`."""
    allowed_modules_to_save: tuple[LayerName, ...] | None = None
    """Layers that may be fully trained and sent (PEFT's `modules_to_save`), by full name or suffix."""
    max_rank: int = Field(default=4096, ge=1)
    """Maximum LoRA rank. A core matrix may have as many parameters as LoRA factors of this rank."""
    max_update_bytes: int = Field(default=1 << 30, ge=1)
    """Maximum size in bytes of an uploaded update, of head statistics and of a downloaded adapter."""
    max_local_steps: int = Field(default=100_000, ge=1)
    """Maximum number of optimizer steps in one training task."""
    max_learning_rate: float = Field(default=1.0, gt=0)
    """Maximum learning rate that a training task may request. It does not bound Muon's step size."""
    max_task_seconds: float = Field(default=86_400.0, gt=0)
    """Time limit for each of a task's training, download and upload. A task that exceeds it is stopped and reported as
    failed."""
    max_tasks_per_day: int | None = Field(default=None, ge=0)
    """Maximum number of updates plus evaluations sent in any 24 hours."""
    max_updates: int | None = Field(default=None, ge=0)
    """Maximum total number of updates that this worker sends."""
    max_evaluations: int | None = Field(default=None, ge=0)
    """Maximum total number of evaluations that this worker sends."""
    min_examples: int = Field(default=1, ge=1)
    """Minimum number of examples. A worker with fewer training examples (an evaluator: test examples) does not join,
    an evaluation on fewer test examples is refused, and a gain on fewer is not sent. If a part of an epoch would have
    fewer (counted without packing), each round trains on all examples."""
    may_train_token_layers: bool = True
    """Whether to train the layers whose input depends on the token alone. Their update lists the round's words."""
    max_new_tokens: int = Field(default=4096, ge=0)
    """Maximum number of tokens generated per answer in an evaluation. 0: evaluation by generation is refused."""
    may_send_metrics: bool = True
    """Whether losses and accuracies may leave the site. If false, the worker also refuses all evaluation tasks."""
    may_send_gain: bool | None = None
    """Whether to report this site's personalization result, the gain over local-only training, to the coordinator.
    Also requires `may_send_metrics`. Unset: not reported."""
    may_send_own_results: bool | None = None
    """Whether the coordinator may read this site's own evaluation results and data summary. If false, they leave only
    in a secure sum. If true, they are never part of one; a site that was in one cannot switch to true. Unset: true,
    unless the federation has `aggregation.secure_reports` and this site trains."""
    may_send_preprocessing: bool | None = None
    """Whether to send the preprocessing settings that exports publish. What is measured on the records is withheld with
    `privacy`, and a measured range also if `may_send_metrics` or `may_send_data_summary` is false."""
    may_send_retention: bool | None = None
    """Whether to send how many built-in general questions a chat model gets right. Follows `may_send_metrics`, except
    with `privacy`."""
    may_send_clearance: bool | None = None
    """Whether to tell the operator if the global adapter passes the leakage audit at this site, or may hold a person
    who has opted out. No mask or noise covers it, so with `privacy`, unset means false. Follows `may_send_metrics`."""
    min_cell_size: int = Field(default=1, ge=1)
    """Minimum number of records behind any count in the class counts and the data summary. Smaller cells of the
    confusion matrix are rounded to 0 or to this value, smaller score bins are merged, and other small counts are
    withheld. Above 1, the federation's metrics are approximate."""
    min_class_records: int = Field(default=MIN_CLASS_RECORDS, ge=1)
    """Minimum number of records of a class in head statistics, class counts and the data summary. Smaller classes are
    left out, except from a secure aggregation sum. With fewer test records than this or `min_cell_size`, a regression
    site does not send the mean and the standard deviation of its targets."""
    require_offline: bool = False
    """Refuse to start unless `model.offline` is true."""
    privacy: PrivacyPolicy | None = None
    """Differential privacy. Unset: training is not differentially private."""
    require_masked: bool = False
    """Join only federations with secure aggregation. Unset: true once the site has consented to a secure sum, or sent
    one."""
    min_organisations: int = Field(default=MIN_ORGANISATIONS, ge=MIN_ORGANISATIONS)
    """Minimum number of organizations in each secure aggregation sum. A value above the default implies
    `require_masked`. Unset: the minimum that the site has consented to."""
    allowed_organisations: tuple[str, ...] | None = None
    """Organizations that may take part in a secure aggregation sum with this site; include your own. Setting it implies
    `require_masked`."""
    allowed_keys: tuple[Digest, ...] | None = None
    """Digests of the certificate keys of the allowed secure aggregation partners. With pinned keys nobody, including
    the operator, can impersonate a partner. Setting it implies `require_masked`."""

    @model_validator(mode="before")
    @classmethod
    def _drop_retired_switches(cls, content: Any) -> Any:
        return current_policy(content)

    @property
    def hides_num_examples(self) -> bool:
        """Whether outgoing data may reveal the number of records to at most two significant digits."""
        return self.privacy is not None and self.privacy.num_examples != "exact"

    @property
    def sends_noised_counts(self) -> bool:
        """Whether the test counts of a private federation may leave the site."""
        return self.may_send_metrics if self.privacy is None else self.privacy.metrics != "withheld"

    @property
    def demands_masks(self) -> bool:
        """Whether secure aggregation is required, explicitly or by a restriction on the partners in a sum."""
        names_partners = self.allowed_organisations is not None or self.allowed_keys is not None
        return self.require_masked or names_partners or self.min_organisations > MIN_ORGANISATIONS
