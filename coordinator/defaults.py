"""The settings of a new federation: a row of common/recipe/defaults.py, fitted to the model's size, as TOML.

`raflora init` writes this TOML, and an experiment arm with `preset = "init"` parses and simulates it. The values differ
from the defaults in config.py, which must not change because existing settings files rely on them.
"""

import json
import tomllib
from math import ceil
from typing import Any, Literal

from raflora.common.lora.adapter import MAX_NUMBERS
from raflora.common.recipe.defaults import (
    CUSTOM_SCRIPT,
    LANGUAGE_MODEL,
    Defaults,
    RecipeChoice,
    defaults_of,
    new_defaults,
)
from raflora.common.recipe.versions import FIRST
from raflora.common.tasks import CUSTOM, WHISPER_TOKENS, Input, task_spec
from raflora.common.telemetry.metric_names import POOLED

# From this many LoRA parameters per rank, which a model of about 1.5B has, a download with a fine remainder would take
# about 100 MB. docs/decisions/0040 has the alternatives.
LARGE_MODEL = 1_000_000
_USUAL_RANK = 128  # a row's higher rank is for a model that is known to be wide enough, and to stay below that size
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
_SUMS = 'method = "raflora-factors"  # adds up the changes of each factor, so it needs no single update\n'
_MASKED = """\
masked = true                     # the coordinator sees only the sum of updates; see `raflora docs secure-aggregation`
secure_reports = true             # it also sees only the sums of the metrics, class counts and data summaries
"""
_WIDE_CORES = """\
wide_cores = true                 # with a large site, core matrices are summed in 32 bits, since 16 would be too coarse
"""
_WIRE_DTYPE = """\
wire_dtype = "bfloat16"           # halves the traffic; adds an error of about 1e-3 to the product B @ A
"""
_CHANGES = """\
transfer = "changes"              # after the first download, only compressed changes travel
"""
_CLIPPING = """\
max_change = 4.0                  # clip updates larger than this multiple of the median update
"""
_SHRINKAGE = """\
shrinkage = "sqrt-share"          # a rank that few sites train moves less; see `raflora docs method`
"""
_STEP_WEIGHTS = """\
step_weights = "balanced"         # a site counts by the root of its records, so that small sites' topics are learned
"""
_MOMENTUM = """\
momentum = "auto"                 # server momentum, chosen from the numbers of sites and classes
"""
_TRAINING = """\
learning_rate = {rate}              # decays linearly to 10 % of this value over the rounds
local_epochs = 1
"""
_COOLDOWN = """\
learning_rate = {rate}
decay = "cooldown"                # the rate falls to 10 % during the last third of the run
local_epochs = 1
"""
_ADAMW = """\
batch_size = 32
"""
_MUON = """\
batch_size = {batch_size}
core_optimizer = "muon"           # adapts its step size to the model and to the length of a round
"""
_ADAPTER_MUON = """\
batch_size = {batch_size}
optimizer = "muon"                # adapts its step size to the model and to the length of a round
"""
_EPOCH_PARTS = """\
epoch_parts = {parts:<19} # the fewest rounds that share a pass over a site's records
"""
_FROZEN_LAYERS = """\
freeze_token_layers = true        # the update of a layer that sees only the token would list the records' words
"""
_REPLAY = """\
replay = true                     # a chat model keeps its general knowledge; see `raflora docs forgetting`
"""
_MAX_PASSES = """
max_passes = {passes:<20} # the run makes up to this many until the facts are learned"""
_MIN_RECORDS = """
min_records = {records:<19} # per round, at all sites together; a smaller round lists more of its words"""
_SKIPPING = """
skip_small_sites = true           # a small site trains in only some rounds, with the same passes"""
_SIZING = """
adapt_to_size = true              # with a few hundred records, the coordinator may raise a learning_rate of 1e-3"""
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
{step}""",
    "training": """\
learning_rate = 1e-2              # scales the coordinator's step, which also shrinks with the noise
final_fraction = 0.3              # the last round's share of the learning rate
batch_size = 32                   # records at a time; each round reads all of a site's records once
{replay}""",
}
_NORMALIZED_STEP = """\
momentum = 0.7
"""
_ORTHOGONAL_STEP = """\
private_step = "orthogonal"       # evens out the singular values of each step, as Muon does
momentum = 0.5
"""
_PRIVATE_ROUNDS = """\
num_rounds = {rounds:<20} # the privacy budget is divided among them, so none can be added at the end
evaluate_every = {every:<16} # the test records' budget is divided among the evaluations"""
_SCORED_ANSWERS = """\
scored_answers = 50               # test records per site whose generated answers are scored when training ends
"""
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
    recipe: RecipeChoice = "5",
) -> dict[str, str]:
    """Return the TOML lines for [adapter], [aggregation] and [training], by section name.

    The width of the narrowest layer and the number of LoRA parameters per rank limit the global rank; 0 means unknown.
    A large model gets a smaller download, except in a warm start, where that would degrade the given adapter.
    """
    row = new_defaults(task, recipe)
    if method == "core":
        sections = _core_sections(masked=masked, narrowest_layer=narrowest_layer, per_rank=per_rank)
    else:
        sections = render(row, masked=masked, narrowest_layer=narrowest_layer, per_rank=per_rank, is_warm=is_warm)
    if task and task_spec(task).reads_tokens and (row.freezes_token_layers or method == "core"):
        sections["training"] += _FROZEN_LAYERS
    if row.uses_replay:
        sections["training"] += _REPLAY
    return sections


def render(
    row: Defaults, *, masked: bool = False, narrowest_layer: int = 0, per_rank: int = 0, is_warm: bool = False
) -> dict[str, str]:
    """Return the sections of `default_sections` for this row."""
    has_moments = row.merge == "moments"
    is_small = 0 < per_rank * row.rank < LARGE_MODEL * _USUAL_RANK and narrowest_layer >= row.rank and not is_warm
    most = row.rank if is_small else min(row.rank, _USUAL_RANK)
    rank = _fitting_rank(most, narrowest_layer, per_rank)
    is_large = per_rank >= LARGE_MODEL and not is_warm
    rank = min(rank, row.large_model_rank) if is_large else rank
    # With changes, the remainder is downloaded only once, with the final adapter.
    remainder = _COARSE if is_large and row.transfer == "values" else _FINE
    if remainder == _COARSE and rank > _TERNARY_RANK:
        rank = _ROTATED_RANK if row.is_language_model else _TERNARY_RANK
        remainder = _ROTATED if row.is_language_model else _TERNARY
    adapter = (
        _FEW_RECORDS if most > _USUAL_RANK else "",
        _RANKS.format(rank=rank, remainder=remainder),
        _MOMENTS if has_moments else "",
        _DATA_BASES if has_moments and not is_warm else "",
        _HEAD if row.head else "",
        _WIRE_DTYPE,
        _CHANGES if row.transfer == "changes" else "",
    )
    aggregation = (
        _SUMS if masked or (per_rank >= LARGE_MODEL and row.transfer == "changes") else "",
        _MASKED if masked else "",
        _WIDE_CORES if masked and has_moments else "",
        _SHRINKAGE,
        _STEP_WEIGHTS if row.optimizer == "muon" else "",
        _MOMENTUM if row.momentum else "",
        _CLIPPING,
    )
    training = (
        (_COOLDOWN if row.max_passes else _TRAINING).format(rate=row.learning_rate),
        (_ADAPTER_MUON if row.optimizer == "muon" else _MUON).format(batch_size=row.batch_size),
        _EPOCH_PARTS.format(parts=row.parts) if row.parts > 1 else "",
    )
    return {"adapter": "".join(adapter), "aggregation": "".join(aggregation), "training": "".join(training)}


def _core_sections(*, masked: bool, narrowest_layer: int, per_rank: int) -> dict[str, str]:
    """Return the sections of the method `core`. Its bases are frozen, so it needs larger steps than LoRA factors."""
    return {
        "adapter": _CORE_RANK.format(rank=_fitting_rank(256, narrowest_layer, per_rank)) + _WIRE_DTYPE,
        "aggregation": f'method = "core"\n{_MASKED if masked else ""}{_CLIPPING}',
        "training": _TRAINING.format(rate="1e-2") + _ADAMW,
    }


def private_sections(epsilon: float, *, narrowest_layer: int = 0, task: str = "", per_rank: int = 0) -> dict[str, str]:
    """Return the same sections for a private federation."""
    row = defaults_of(task)
    most, step = (_USUAL_RANK, _ORTHOGONAL_STEP) if row is LANGUAGE_MODEL else (32, _NORMALIZED_STEP)
    rank = _fitting_rank(most, narrowest_layer, per_rank)
    head = _HEAD if row.head else ""
    replay = _REPLAY if new_defaults(task).uses_replay else ""  # for the sites' personalization
    return {
        name: text.format(rank=rank, head=head, masks=_MASKED, epsilon=epsilon, step=step, replay=replay)
        for name, text in _PRIVATE.items()
    }


def _fitting_rank(rank: int, narrowest_layer: int, per_rank: int) -> int:
    """Lower a global rank until the coordinator accepts it (`check_rank`)."""
    while rank > 1 and rank * per_rank > _MAX_LORA_NUMBERS:
        rank //= 2
    return min(rank, narrowest_layer or rank)


def default_rounds(
    task: str,
    method: str = "raflora",
    *,
    is_warm: bool = False,
    passes: float | None = None,
    recipe: RecipeChoice = "5",
) -> str:
    """Return the line of [rounds] that says how long to train. A warm start has no closed-form head."""
    row = new_defaults(task, recipe)
    if method == "core" or (row.head and (is_warm or not task)):
        row = CUSTOM_SCRIPT  # its rounds suit a head that is trained
    line = f"passes = {passes or row.rounds / row.parts:g}"
    advice = "a language model overfits soon" if row.is_language_model else "add more if the test loss is still falling"
    return f"{line:<33} # over each site's records; {advice}"


def round_lengths(task: str, recipe: RecipeChoice = "5", *, has_own_passes: bool = False) -> str:
    """Return the further lines of [rounds], each after a line break, that say how the rounds are planned."""
    row = new_defaults(task, recipe)
    smallest = _MIN_RECORDS.format(records=row.min_round_records) if row.min_round_records else ""
    most = _MAX_PASSES.format(passes=row.max_passes) if row.max_passes and not has_own_passes else ""
    return most + smallest + _SKIPPING * row.skips_small_sites + _SIZING * (row.optimizer == "muon")


def private_rounds(num_classes: int, passes: float | None = None) -> str:
    """Return a private federation's lines of [rounds]. The more classes, the more of the work its head does."""
    every = 5 if num_classes <= FIRST.few_classes else 3 if num_classes < FIRST.many_classes else 2
    rounds = ceil(passes or 3 * every)  # each is one pass
    return _PRIVATE_ROUNDS.format(rounds=rounds, every=ceil(rounds / 3))


def evaluation_section(task: str, *, is_private: bool = False) -> str:
    """Return the [evaluation] section. A language model keeps the default of its evaluation method."""
    spec = task_spec(task)
    if spec.writes_answers:
        return f"\n[evaluation]\n{_SCORED_ANSWERS}"
    if not spec.init_metric or is_private:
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
    narrowest_layer: int = 0, task: str = "", *, masked: bool = False, per_rank: int = 0, recipe: RecipeChoice = "5"
) -> dict[str, dict[str, Any]]:
    """Return the parsed sections of a federation that is created without other options."""
    return parsed(
        default_sections(masked=masked, narrowest_layer=narrowest_layer, task=task, per_rank=per_rank, recipe=recipe)
    )


def parsed(sections: dict[str, str]) -> dict[str, dict[str, Any]]:
    """Return the values of these TOML sections."""
    return {name: tomllib.loads(text) for name, text in sections.items()}
