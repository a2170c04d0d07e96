"""The method and training settings of a new federation.

`raflora init` writes this TOML, and an experiment arm with `preset = "init"` parses and simulates it. The values differ
from the defaults in config.py, which must not change because existing settings files rely on them.
"""

import json
import tomllib
from typing import Any, Literal

from raflora.common.lora.adapter import MAX_NUMBERS
from raflora.common.recipe.versions import FIRST
from raflora.common.tasks import CUSTOM, WHISPER_TOKENS, Input, task_spec
from raflora.common.telemetry.metric_names import POOLED

# From this many LoRA parameters per rank, which a model of about 1.5B has, a download with a fine remainder would take
# about 100 MB. docs/decisions/0040 has the alternatives.
LARGE_MODEL = 1_000_000
_DOUBLED_RANK = 256  # for a language model whose download stays below that size; its loss depends on the core's size
_TERNARY_RANK = 120  # a rank-4 site then downloads less than four times its slice
_ROTATED_RANK = 112  # the same over a language model's rounds and its basis sketch
_MAX_LORA_NUMBERS = MAX_NUMBERS - MAX_NUMBERS // 16  # leaves room for modules_to_save

_RANKS = """\
global_rank = {rank:<19} # rank of the global adapter; each site can train a lower rank
download = "whole"                # each site downloads the full adapter and trains only its rank slice
{remainder}
core = true                       # each site also trains a small core matrix that mixes all ranks, on any GPU
"""
_FEW_RECORDS = """\
# With only hundreds of records, a global rank of 128 overfits less and nearly halves the traffic.
"""
_FINE = 'remainder = "fine"                # the ranks above the slice take 5.3 bits per value; "coarse" halves that'
_TERNARY = 'remainder = "ternary"             # 1.6 bits per value above the slice, for a large model; "fine" has 5.3'
_ROTATED = 'remainder = "rotated"             # 1.6 bits per value above the slice, for a large model; "fine" has 5.3'
_COARSE = (
    'remainder = "coarse"              # 2.7 bits per value above the slice, for a large model; "fine" doubles that'
)
_HEAD = """\
head = "closed-form"              # compute the head from the sites' statistics; see `raflora docs closed-form-head`
"""
_CORE_RANK = """\
global_rank = {rank:<19} # every site trains one {rank} x {rank} core matrix per layer
"""
_MASKED = """\
masked = true                     # the coordinator sees only the sum of updates; see `raflora docs secure-aggregation`
secure_reports = true             # it also sees only the sums of the metrics, class counts and data summaries
"""
_WIRE_DTYPE = """\
wire_dtype = "bfloat16"           # halves the traffic; adds an error of about 1e-3 to the product B @ A
"""
_CLIPPING = """\
max_change = 4.0                  # clip updates larger than this multiple of the median update
"""
_SHRINKAGE = """\
shrinkage = "sqrt-share"          # a rank that few sites train moves less; see `raflora docs method`
"""
_MOMENTUM = """\
momentum = "auto"                 # server momentum, chosen from the numbers of sites and classes
"""
_TRAINING = """\
learning_rate = {rate}              # decays linearly to 10 % of this value over the rounds
local_epochs = 1
"""
_ADAMW = """\
batch_size = 32
"""
_MUON = """\
batch_size = {batch_size}
core_optimizer = "muon"           # adapts its step size to the model and to the length of a round
"""
_EPOCH_PARTS = """\
epoch_parts = 3                   # a round trains on a third of a site's records, so updates are merged more often
"""
_MOMENTS = """\
core_merge = "moments"            # average each input direction over the sites that have data in it
"""
_DATA_BASES = """\
bases = "data"                    # start from directions that the sites estimate; see `raflora docs method`
"""
_PRIVATE = {
    "adapter": """\
global_rank = {rank:<19} # the size of each layer's core matrix; noise grows with it
{head}""",
    "aggregation": """\
method = "core"
{masks}epsilon = {epsilon:<23g} # proposed to each site; see `raflora docs differential-privacy`
momentum = 0.7
""",
    "training": """\
learning_rate = 1e-2              # scales the coordinator's step, which also shrinks with the noise
final_fraction = 0.3              # the last round's share of the learning rate
batch_size = 32                   # records at a time; each round reads all of a site's records once
""",
}
_HEAD_ROUNDS = "num_rounds = 8                    # each is one epoch; add more if the test loss is still falling"
_FEW_ROUNDS = "num_rounds = 4                    # each is one epoch; a language model overfits after a few"
_SHORT_ROUNDS = "num_rounds = 9                    # three epochs, more at small sites; a language model overfits soon"
_PRIVATE_ROUNDS = """\
num_rounds = {rounds:<20} # the privacy budget is divided among them, so none can be added at the end
evaluate_every = {every:<16} # the test records' budget is divided among the evaluations"""
_GENERATION = """\
method = "generation"             # the model writes a text for each test record
match = "exact"
max_new_tokens = {most}              # {why}
"""


def default_sections(
    method: Literal["raflora", "core"] = "raflora",
    *,
    masked: bool = False,
    narrowest_layer: int = 0,
    task: str = "",
    per_rank: int = 0,
    is_warm: bool = False,
) -> dict[str, str]:
    """Return the TOML lines for [adapter], [aggregation] and [training], by section name.

    The width of the narrowest layer and the number of LoRA parameters per rank limit the global rank; 0 means unknown.
    A large model gets a smaller download, except in a warm start, where that would degrade the given adapter.
    """
    has_head = task_spec(task).has_head
    is_large = per_rank >= LARGE_MODEL and not is_warm
    masks = _MASKED if masked else ""
    learning_rate = "1e-3"
    optimizer = _ADAMW
    if method == "core":
        ranks = _CORE_RANK
        max_rank = 256
        aggregation = f'method = "core"\n{masks}'
        learning_rate = "1e-2"  # the bases are frozen, so a core matrix needs larger steps than LoRA factors
    else:
        ranks = _RANKS
        is_doubled = not is_warm and _doubles_rank(task, narrowest_layer, per_rank)
        max_rank = _DOUBLED_RANK if is_doubled else 128
        aggregation = _SHRINKAGE
        if is_doubled:
            ranks = _FEW_RECORDS + ranks
        if task_spec(task).merges_by_moments:
            ranks += _MOMENTS if is_warm else _MOMENTS + _DATA_BASES
        if task_spec(task).needs_momentum:
            aggregation += _MOMENTUM
        aggregation = f'method = "raflora-factors"\n{masks}{aggregation}' if masked else aggregation
        optimizer = _MUON.format(batch_size=task_spec(task).muon_batch_size)
        optimizer += _EPOCH_PARTS if task_spec(task).splits_epochs else ""
    head = _HEAD if method != "core" and (has_head or not task) else ""
    rank = _fitting_rank(max_rank, narrowest_layer, per_rank)
    remainder = _COARSE if is_large else _FINE
    if is_large and method != "core" and rank > _TERNARY_RANK:
        has_data_bases = task_spec(task).merges_by_moments
        rank, remainder = (_ROTATED_RANK, _ROTATED) if has_data_bases else (_TERNARY_RANK, _TERNARY)
    return {
        "adapter": ranks.format(rank=rank, remainder=remainder) + head + _WIRE_DTYPE,
        "aggregation": aggregation + _CLIPPING,
        "training": _TRAINING.format(rate=learning_rate) + optimizer,
    }


def private_sections(epsilon: float, *, narrowest_layer: int = 0, task: str = "", per_rank: int = 0) -> dict[str, str]:
    """Return the same sections for a private federation."""
    rank = _fitting_rank(32, narrowest_layer, per_rank)
    head = _HEAD if task_spec(task).has_head or not task else ""
    return {name: text.format(rank=rank, head=head, masks=_MASKED, epsilon=epsilon) for name, text in _PRIVATE.items()}


def _doubles_rank(task: str, narrowest_layer: int, per_rank: int) -> bool:
    """Return whether the model is a language model that is known to be small and wide enough for `_DOUBLED_RANK`."""
    return task_spec(task).merges_by_moments and 0 < 2 * per_rank < LARGE_MODEL and narrowest_layer >= _DOUBLED_RANK


def _fitting_rank(rank: int, narrowest_layer: int, per_rank: int) -> int:
    """Lower a global rank until the coordinator accepts it (`check_rank`)."""
    while rank > 1 and rank * per_rank > _MAX_LORA_NUMBERS:
        rank //= 2
    return min(rank, narrowest_layer or rank)


def default_rounds(task: str, method: str = "raflora", *, is_warm: bool = False) -> str:
    """Return the line of [rounds] that sets their number. A warm start has no closed-form head."""
    spec = task_spec(task)
    if method != "core" and spec.has_head and not is_warm:
        return _HEAD_ROUNDS
    if method == "core" or not spec.merges_by_moments:
        return "num_rounds = 40"
    return _SHORT_ROUNDS if spec.splits_epochs else _FEW_ROUNDS


def private_rounds(num_classes: int) -> str:
    """Return a private federation's lines of [rounds]. The more classes, the more of the work its head does."""
    every = 5 if num_classes <= FIRST.few_classes else 3 if num_classes < FIRST.many_classes else 2
    return _PRIVATE_ROUNDS.format(rounds=3 * every, every=every)


def evaluation_section(task: str) -> str:
    """Return the [evaluation] section. A language model keeps the default of its evaluation method."""
    spec = task_spec(task)
    if not spec.init_metric:
        return ""
    remark = "; any metric that the training script returns" if task == CUSTOM else ""
    if spec.init_metric in POOLED:
        remark = "; every class counts equally, however rare"
    metric = f"metric = {json.dumps(spec.init_metric):<24} # selects the best adapter{remark}\n"
    generation = _GENERATION.format(most=128, why="raise it if the targets are longer")
    if spec.input is Input.AUDIO:
        generation = _GENERATION.format(most=WHISPER_TOKENS, why="the most that Whisper writes for one recording")
    return f"\n[evaluation]\n{generation if spec.is_encoder_decoder else ''}{metric}"


def default_settings(
    narrowest_layer: int = 0, task: str = "", *, masked: bool = False, per_rank: int = 0
) -> dict[str, dict[str, Any]]:
    """Return the parsed sections of a federation that is created without other options."""
    sections = default_sections(masked=masked, narrowest_layer=narrowest_layer, task=task, per_rank=per_rank)
    return {name: tomllib.loads(text) for name, text in sections.items()}
