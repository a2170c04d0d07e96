"""The settings of a new federation: a row of common/recipe/defaults.py, fitted to the model's size.

`raflora init` writes them, and an experiment arm with `preset = "init"` simulates them. The values differ from the
defaults in config.py, which must not change because existing settings files rely on them.
"""

from math import ceil
from typing import Any, Literal

from raflora.common.lora.adapter import MAX_NUMBERS
from raflora.common.recipe.chat import RECIPE_5
from raflora.common.recipe.classifier import CUSTOM_SCRIPT
from raflora.common.recipe.defaults import defaults_of
from raflora.common.recipe.shared import Defaults
from raflora.common.recipe.versions import FOURTH
from raflora.common.tasks import WHISPER_TOKENS, Input, task_spec

# From this many LoRA parameters per rank, which a model of about 1.5B has, a download with a fine remainder would take
# about 100 MB. docs/decisions/0040 has the alternatives.
LARGE_MODEL = 1_000_000
_USUAL_RANK = 128
_TERNARY_RANK = 120  # a rank-4 site then downloads less than four times its slice
_MAX_LORA_NUMBERS = MAX_NUMBERS - MAX_NUMBERS // 16  # leaves room for modules_to_save

type Section = dict[str, Any]


def default_settings(
    narrowest_layer: int = 0,
    task: str = "",
    *,
    method: Literal["raflora", "core"] = "raflora",
    masked: bool = False,
    per_rank: int = 0,
    is_warm: bool = False,
) -> dict[str, Section]:
    """Return [adapter], [aggregation] and [training], by section name.

    The width of the narrowest layer and the number of LoRA parameters per rank limit the global rank; 0 means unknown.
    A large model gets a smaller download, except in a warm start, where that would degrade the given adapter.
    """
    row = defaults_of(task)
    if method == "core":  # its bases are frozen, so it needs larger steps than LoRA factors
        settings = {
            "adapter": _section(global_rank=_fitting_rank(256, narrowest_layer, per_rank), wire_dtype="bfloat16"),
            "aggregation": _section(method="core", masked=masked, secure_reports=masked, max_change=4.0),
            "training": _section(learning_rate=1e-2, local_epochs=1, batch_size=32),
        }
    else:
        settings = row_settings(row, masked=masked, narrowest_layer=narrowest_layer, per_rank=per_rank, is_warm=is_warm)
    freezes = task and task_spec(task).reads_tokens and (row.freezes_token_layers or method == "core")
    settings["training"] |= _section(freeze_token_layers=freezes, replay=row.uses_replay)
    return settings


def row_settings(
    row: Defaults, *, masked: bool = False, narrowest_layer: int = 0, per_rank: int = 0, is_warm: bool = False
) -> dict[str, Section]:
    """Return the sections of `default_settings` for this row."""
    is_chat = row.recipe == "chat"
    has_changes = row.transfer == "changes"
    rank = _fitting_rank(_USUAL_RANK, narrowest_layer, per_rank)
    is_large = per_rank >= LARGE_MODEL and not is_warm
    rank = min(rank, row.large_model_rank) if is_large else rank
    # With changes, the remainder is downloaded only once, with the final adapter.
    remainder = "coarse" if is_large and not has_changes else "fine"
    if remainder == "coarse" and rank > _TERNARY_RANK:
        rank = _TERNARY_RANK
        remainder = "ternary"
    adapter = _section(
        global_rank=rank,
        download="whole",
        remainder=remainder,
        core=True,
        head=row.head and "closed-form",
        wire_dtype="bfloat16",
        transfer=has_changes and "changes",
    )
    aggregation = _section(
        method=(masked or (per_rank >= LARGE_MODEL and has_changes)) and "raflora-factors",
        masked=masked,
        secure_reports=masked,
        shrinkage="sqrt-share",
        step_weights=is_chat and "balanced",
        momentum=row.momentum and "auto",
        max_change=4.0,
    )
    training = _section(
        recipe=is_chat and "chat",
        learning_rate=float(row.learning_rate),
        decay=row.max_passes and "cooldown",
        local_epochs=1,
        batch_size=row.batch_size,
        optimizer=is_chat and "muon",
        core_optimizer=not is_chat and "muon",
        epoch_parts=row.parts > 1 and row.parts,
    )
    return {"adapter": adapter, "aggregation": aggregation, "training": training}


def private_settings(
    epsilon: float, *, narrowest_layer: int = 0, task: str = "", per_rank: int = 0
) -> dict[str, Section]:
    """Return the same sections for a private federation."""
    row = defaults_of(task)
    is_language_model = row is RECIPE_5
    rank = _fitting_rank(_USUAL_RANK if is_language_model else 32, narrowest_layer, per_rank)
    step = _section(private_step="orthogonal", momentum=0.5) if is_language_model else _section(momentum=0.7)
    replay = row.uses_replay  # for the sites' personalization
    return {
        "adapter": _section(global_rank=rank, head=row.head and "closed-form"),
        "aggregation": _section(method="core", masked=True, secure_reports=True, epsilon=_plain(epsilon), **step),
        "training": _section(learning_rate=1e-2, final_fraction=0.3, batch_size=32, replay=replay),
    }


def default_rounds(
    task: str, method: str = "raflora", *, is_warm: bool = False, passes: float | None = None
) -> Section:
    """Return the settings of [rounds] that say how long to train. A warm start has no closed-form head."""
    row = defaults_of(task)
    if method == "core" or (row.head and (is_warm or not task)):
        row = CUSTOM_SCRIPT  # its rounds suit a head that is trained
    lengths = {} if method == "core" else round_lengths(task, has_own_passes=bool(passes))
    return {"passes": _plain(passes or row.rounds / row.parts), **lengths}


def round_lengths(task: str, *, has_own_passes: bool = False) -> Section:
    """Return the settings of [rounds] that say how the rounds are planned."""
    row = defaults_of(task)
    return _section(
        max_passes=not has_own_passes and row.max_passes,
        min_records=row.min_round_records,
        skip_small_sites=row.skips_small_sites,
    )


def private_rounds(num_classes: int, passes: float | None = None) -> Section:
    """Return a private federation's settings of [rounds]. The more classes, the more of the work its head does."""
    every = 5 if num_classes <= FOURTH.few_classes else 3 if num_classes < FOURTH.many_classes else 2
    rounds = ceil(passes or 3 * every)  # each is one pass
    return {"num_rounds": rounds, "evaluate_every": ceil(rounds / 3)}


def evaluation_settings(task: str, *, is_private: bool = False) -> Section:
    """Return [evaluation]. A language model keeps the default of its evaluation method."""
    spec = task_spec(task)
    if spec.writes_answers:
        return {"scored_answers": 50}
    if not spec.init_metric or is_private:
        return {}
    most = WHISPER_TOKENS if spec.input is Input.AUDIO else 128
    generation = {"method": "generation", "match": "exact", "max_new_tokens": most} if spec.is_encoder_decoder else {}
    return {**generation, "metric": spec.init_metric}


def _fitting_rank(rank: int, narrowest_layer: int, per_rank: int) -> int:
    """Lower a global rank until the coordinator accepts it (`check_rank`)."""
    while rank > 1 and rank * per_rank > _MAX_LORA_NUMBERS:
        rank //= 2
    return min(rank, narrowest_layer or rank)


def _section(**values: Any) -> Section:
    """Return a section without the settings that are off."""
    return {key: value for key, value in values.items() if value}


def _plain(number: float) -> float:
    """Return a whole number as an integer, as a person would write it."""
    return int(number) if number == int(number) else number
