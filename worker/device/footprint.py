"""The memory footprint of one training step, computed from shapes and dtypes.

The inputs come from `raflora spec`; no model is loaded and nothing is measured. Each figure is marked as exact or
estimated.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import AdapterSpec, count_parameters
from raflora.common.lora.core_matrix import update_spec
from raflora.common.modes import TrainedParts
from raflora.worker.device.hardware import HOST_RESERVE_BYTES
from raflora.worker.device.offloading import OffloadedParts

FLOAT32_BYTES = 4  # per trained parameter: factors, gradients and both Adam moments are float32
ADAM_MOMENTS = 2
DTYPE_BYTES: Mapping[str, int] = {"float32": 4, "bfloat16": 2, "float16": 2}
# Bytes per weight of a linear layer quantized by bitsandbytes. At 4 bits, every 64 weights share a one-byte scale, and
# every 256 scales share a float32 (double quantization).
QUANTIZED_BYTES: Mapping[str, float] = {"8bit": 1.0, "4bit": 0.5 + 1 / 64 + FLOAT32_BYTES / (64 * 256)}
_STREAMED_BYTES: Mapping[str, float] = {"4bit": 0.5}  # per weight of an offloaded block; its scales stay on the GPU
_ADAPTER_COPIES = 3
FRAMEWORK_BYTES = 600 << 20  # the CUDA context, library kernels and workspaces; an order-of-magnitude estimate

# For its backward pass, a transformer layer saves the float32 inputs of its two norms, and about one value for each
# row of its weights if these are cut into rows of the hidden size. That is 34 bytes per token and hidden unit for
# LLaMA-8B in 16 bits, as in arXiv 2205.05198, section 4.1.
_NORM_BYTES = 2 * FLOAT32_BYTES
_USUAL_ROWS = 13  # per hidden unit
_FEWEST_ROWS = 10  # this and the next are for mixtures of experts
_MOST_ROWS = 32
# transformers has no SDPA for these families, so each layer also saves its attention matrices: the float32 softmax,
# and as much again for its 16-bit copy, a soft cap or dropout. Families with sparse attention are not listed.
EAGER_FAMILIES = frozenset(
    {"bloom", "convbert", "deberta", "deberta-v2", "flaubert", "fsmt", "gemma2", "gpt_neo", "gpt_neox_japanese"}
    | {"gpt_oss", "granite_swa", "granitemoe_swa", "luke", "megatron-bert", "mimo_v2_flash", "mpnet", "mpt", "mvp"}
    | {"nllb-moe", "openai-gpt", "rembert", "roformer", "switch_transformers", "vaultgemma", "xglm", "xlm", "xlnet"}
)
_ATTENTION_BYTES = 2 * FLOAT32_BYTES  # per head and pair of tokens
_LOSS_COPIES = 3  # of a tile of logits: the log-softmax, its gradient and the logits'
_REPLAY_COPIES = 5
_REPLAY_TOKENS = 200  # of each of its two conversations, besides a system message
# The float32 logits at once. A GPU reads the whole head for each tile, so a larger pass gets larger tiles.
MAX_LOGITS_BYTES = 256 << 20
_CPU_TILE_TOKENS = 128  # more are no faster
_GPU_TILE_BYTES = 16 << 20, 64 << 20  # the least and the most
_GPU_TILE_BYTES_PER_TOKEN = 16 << 10


@dataclass(frozen=True)
class BaseFacts:
    """The dimensions of a base model. 0 means unknown."""

    parameters: int = 0
    linear_parameters: int = 0  # the quantizable subset: linear layers other than the head
    hidden_size: int = 0
    layers: int = 0
    vocabulary: int = 0
    tokens: int = 0  # per example, if the model fixes this number (image patches)
    dtype: str = ""  # of the checkpoint
    model_type: str = ""
    is_estimated: bool = False  # these and the adapted layers were derived without building the model
    heads: int = 0  # of a layer's attention

    @classmethod
    def from_json(cls, fields: Mapping[str, Any], where: str) -> Self:
        """Parse the "base" object written by `raflora spec`, ignoring keys of later versions. Raises ConfigError."""
        found: dict[str, Any] = {}
        for name in ("parameters", "linear_parameters", "hidden_size", "layers", "heads", "vocabulary", "tokens"):
            value = fields.get(name, 0)
            if not isinstance(value, int) or isinstance(value, bool) or value < 0:
                raise ConfigError(f"{where}: base.{name} is {value!r}; expected a non-negative integer")
            found[name] = value
        return cls(**found, dtype=str(fields.get("dtype", "")), model_type=str(fields.get("model_type", "")))


@dataclass(frozen=True)
class StepSetting:
    """The training settings that affect a worker's memory use."""

    micro_batch: int
    tokens: int  # per example
    dtype: str = "bfloat16"  # of the frozen weights
    quantization: str = "none"
    checkpoints_gradients: bool = False
    is_language_model: bool = False
    freezes_lora_A: bool = False
    trains_core: bool = False
    extra_core_rank: int = 0  # the rank of the core matrix that is trained along with the factors; 0 if there is none
    is_private: bool = False  # gradients are computed per example
    uses_adapter_muon: bool = False  # it has one moment in place of two, except with `is_private`
    offload: str = "none"  # as in the worker's settings
    uses_replay: bool = False
    is_cpu: bool = False
    has_whole_logits: bool = False  # as an encoder-decoder model has

    @property
    def trained_parts(self) -> TrainedParts:
        """What the step trains."""
        return TrainedParts.of(trains_core=self.trains_core, has_extra_core=self.extra_core_rank > 0)


@dataclass(frozen=True)
class Footprint:
    """The components of a worker's memory use during a training step, in bytes."""

    factors_bytes: int  # exact: lora_A, lora_B and the fully trained modules, in float32
    gradient_bytes: int  # exact
    adam_bytes: int  # exact: the optimizer's state, also with Muon
    base_bytes: int  # exact without quantization; 0 if the base model is unknown
    activation_bytes: int  # estimated; 0 if unknown
    is_base_exact: bool
    remainder_bytes: int = 0  # exact: directions that are used but not trained, in the base model's dtype
    example_gradient_bytes: int = 0  # estimated: the per-example gradients of differential privacy
    offloaded_bytes: int = 0  # estimated: how much less of the above is on the GPU
    host_bytes: int = 0  # estimated: the main memory that a trainer needs for that; 0 without offloading

    @property
    def trained_bytes(self) -> int:
        """The trained parameters, their gradients and the optimizer's state: 16 bytes each, or 12 with Muon."""
        return self.factors_bytes + self.gradient_bytes + self.adam_bytes

    @property
    def is_known(self) -> bool:
        """Whether enough is known to compute a total."""
        return self.base_bytes > 0 and self.activation_bytes > 0

    @property
    def total_bytes(self) -> int:
        """The estimated total, or 0 if it is unknown."""
        if not self.is_known:
            return 0
        step_bytes = self.activation_bytes + self.example_gradient_bytes
        held_bytes = self.trained_bytes + self.remainder_bytes + self.base_bytes - self.offloaded_bytes
        return held_bytes + step_bytes + FRAMEWORK_BYTES


def footprint_of(
    spec: AdapterSpec, rank: int, base: BaseFacts, setting: StepSetting, *, frozen_ranks: int = 0
) -> Footprint:
    """Compute the footprint of a step at this rank. `frozen_ranks` additional ranks are used but not trained."""
    if not setting.is_private:
        return _footprint(spec, rank, base, setting, frozen_ranks)
    # No core matrix is trained beside a slice. The check of the model takes two examples, but has no optimizer.
    step, check = (
        _footprint(spec, rank, base, replace(setting, extra_core_rank=0, micro_batch=batch), frozen_ranks)
        for batch in (setting.micro_batch, max(2, setting.micro_batch))
    )
    excess = check.total_bytes - check.gradient_bytes - check.adam_bytes - step.total_bytes
    return replace(step, activation_bytes=step.activation_bytes + max(0, excess))


def _footprint(spec: AdapterSpec, rank: int, base: BaseFacts, setting: StepSetting, frozen_ranks: int) -> Footprint:
    full_spec = trained_spec(spec, rank, setting)
    trained = count_trained_parameters(full_spec, rank, freezes_lora_A=setting.freezes_lora_A)
    by_muon = trained - count_parameters(spec, 0) if setting.uses_adapter_muon and not setting.is_private else 0
    found = Footprint(
        factors_bytes=FLOAT32_BYTES * count_parameters(full_spec, rank),
        gradient_bytes=FLOAT32_BYTES * trained,
        adam_bytes=FLOAT32_BYTES * (by_muon + ADAM_MOMENTS * (trained - by_muon)),
        base_bytes=_base_bytes(base, setting),
        activation_bytes=_activation_bytes(spec, rank, base, setting),
        remainder_bytes=DTYPE_BYTES[setting.dtype] * _count_frozen_parameters(spec, rank, setting, frozen_ranks),
        is_base_exact=setting.quantization == "none",
        example_gradient_bytes=FLOAT32_BYTES * trained * setting.micro_batch * setting.is_private,
    )
    parts = OffloadedParts.of(setting.offload, is_private=setting.is_private or setting.trains_core)
    if parts == OffloadedParts() or not found.is_known:
        return found
    values = spec.per_rank * rank
    on_host, copied = _offloaded_bytes(values, base, setting, parts)
    # The whole base model is loaded in main memory first. Later, a round's files hold the adapter a few times.
    needed = max(found.base_bytes, on_host + _ADAPTER_COPIES * FLOAT32_BYTES * values)
    return replace(found, offloaded_bytes=on_host - copied, host_bytes=needed + HOST_RESERVE_BYTES)


def _offloaded_bytes(values: int, base: BaseFacts, setting: StepSetting, parts: OffloadedParts) -> tuple[int, int]:
    """Return what stays in main memory, and how much of it the GPU holds as a copy. `values` are the factors'."""
    each = DTYPE_BYTES[setting.dtype]
    embedding = base.vocabulary * base.hidden_size
    is_untied = base.parameters - base.linear_parameters >= (1 + setting.is_language_model) * embedding
    factors = values * parts.factors
    blocks = round(base.linear_parameters * _STREAMED_BYTES.get(setting.quantization, each)) * parts.blocks
    state = FLOAT32_BYTES * factors * (2 + (1 if setting.uses_adapter_muon else ADAM_MOMENTS))
    copies = each * factors // (base.layers if setting.checkpoints_gradients else 1)
    return each * embedding * is_untied + state + blocks, copies + blocks // base.layers


def trained_spec(spec: AdapterSpec, rank: int, setting: StepSetting) -> AdapterSpec:
    """Return the shapes of everything that a site of this rank trains."""
    return update_spec(spec, setting.trained_parts, setting.extra_core_rank or rank)


def _count_frozen_parameters(spec: AdapterSpec, rank: int, setting: StepSetting, frozen_ranks: int) -> int:
    """Count the adapter's frozen parameters. A core matrix needs the frozen bases of all its directions."""
    if setting.extra_core_rank:
        return spec.per_rank * setting.extra_core_rank + len(spec.modules) * setting.extra_core_rank**2
    return spec.per_rank * (rank if setting.trained_parts is TrainedParts.CORE else frozen_ranks)


def count_trained_parameters(spec: AdapterSpec, rank: int, *, freezes_lora_A: bool = False) -> int:
    """Count the parameters that have a gradient."""
    frozen = rank * sum(module.in_features for module in spec.modules) if freezes_lora_A else 0
    return count_parameters(spec, rank) - frozen


def _base_bytes(base: BaseFacts, setting: StepSetting) -> int:
    each = DTYPE_BYTES[setting.dtype]
    if setting.quantization == "none":
        return each * base.parameters
    shrunk = QUANTIZED_BYTES[setting.quantization] * base.linear_parameters
    return round(shrunk) + each * (base.parameters - base.linear_parameters)


def _activation_bytes(spec: AdapterSpec, rank: int, base: BaseFacts, setting: StepSetting) -> int:
    """Estimate the peak of the activations in a step."""
    if not (base.hidden_size and base.layers):
        return 0
    length = base.tokens or setting.tokens
    tokens = setting.micro_batch * length
    if setting.uses_replay and setting.is_language_model and setting.micro_batch > 1:  # it may join the batch's pass
        tokens += 2 * min(length, _REPLAY_TOKENS)
    each = DTYPE_BYTES[setting.dtype]
    rows = base.linear_parameters / (base.layers * base.hidden_size**2) or _USUAL_ROWS
    layer_bytes = round(base.hidden_size * (_NORM_BYTES + each * min(_MOST_ROWS, max(_FEWEST_ROWS, rows))))
    if base.model_type in EAGER_FAMILIES:
        layer_bytes += _ATTENTION_BYTES * base.heads * length
    saved = tokens * (base.layers * layer_bytes + _adapted_bytes(spec, rank, setting))
    logits = _logits_bytes(tokens, base, setting) if setting.is_language_model else 0
    if not setting.checkpoints_gradients:
        return saved + logits + _folded_bytes(spec, rank, setting)
    # Only the layers' inputs are kept. The logits are gone when the first layer is recomputed.
    return tokens * base.layers * each * base.hidden_size + max(logits, saved // base.layers)


def _adapted_bytes(spec: AdapterSpec, rank: int, setting: StepSetting) -> int:
    """Return the bytes per token that the adapter saves: its inputs, and their projections."""
    each = DTYPE_BYTES[setting.dtype]
    if setting.trained_parts is TrainedParts.CORE:  # frozen bases need no input
        return FLOAT32_BYTES * rank * len(spec.modules)
    inputs = [(module.name.rpartition(".")[0], module.in_features) for module in spec.modules]
    projections = each * (rank + setting.extra_core_rank) * len(spec.modules)
    if setting.extra_core_rank or each == FLOAT32_BYTES:  # siblings share an input, unless PEFT converts it for each
        return each * sum(width for _, width in set(inputs)) + projections
    return (FLOAT32_BYTES if setting.is_private else each) * sum(width for _, width in inputs) + projections


def _folded_bytes(spec: AdapterSpec, rank: int, setting: StepSetting) -> int:
    """Return the size of the folded factors' narrower side and of its gradient, and the slice's copy on the other."""
    if not setting.extra_core_rank or OffloadedParts.of(setting.offload, is_private=False).factors:
        return 0
    narrow = sum(min(module.in_features, module.out_features) for module in spec.modules)
    return DTYPE_BYTES[setting.dtype] * (2 * narrow * setting.extra_core_rank + spec.per_rank * rank)


def _logits_bytes(tokens: int, base: BaseFacts, setting: StepSetting) -> int:
    """Return the most that the head takes for this many tokens or fewer."""
    row_bytes = FLOAT32_BYTES * base.vocabulary
    tile_bytes = row_bytes * tile_tokens(base.vocabulary, tokens, is_cpu=setting.is_cpu)
    return (_REPLAY_COPIES if setting.uses_replay else _LOSS_COPIES) * min(
        tokens * row_bytes, MAX_LOGITS_BYTES if setting.has_whole_logits else tile_bytes
    )


def tile_tokens(vocabulary: int, pass_tokens: int, *, is_cpu: bool) -> int:
    """Return the number of tokens whose logits a language model computes at once, in a pass of so many."""
    row_bytes = FLOAT32_BYTES * max(1, vocabulary)
    if is_cpu:
        return max(1, min(_CPU_TILE_TOKENS, MAX_LOGITS_BYTES // row_bytes))
    least, most = _GPU_TILE_BYTES
    return max(1, min(most, max(least, _GPU_TILE_BYTES_PER_TOKEN * pass_tokens)) // row_bytes)
