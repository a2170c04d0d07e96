"""What earlier releases of the worker stored, in today's form.

Everything here applies on reading. A stamp names stored work, such as a checkpoint that a privacy budget has paid for,
so it leaves out whatever came later while that is unset.
"""

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from raflora.common.lora.training_plan import TrainingPlan

# The split rule of a site whose release lacked these fields. Such a site keeps its records.
EARLIER_SPLIT_RULE = {
    "reads_documents": False,  # up to 0.6.0, a .txt file was read by line
    "has_topics": False,
    "reads_marks": False,
    "replaces_identifiers": False,
    "has_read_identifiers": True,
}
ROTATED_ERROR = "rotated-"  # begins the name of a carried error, except that of 0.7.0, which lacks the rotation
KEPT_MOMENTUM = "momentum"  # a folder that sites kept up to 0.12.0; it follows from their records, and is deleted
RETIRED_OF_MUON_PLAN = {"uses_moments": False}  # the digest that the members of a secure sum compare still covers it
# Egress logs may list basis sketches, as entries of this kind, and input moments, under this key of an update's report.
SKETCH = "sketch"
INPUT_MOMENTS = "input_moments"

_CLASSIFIER_OF_0_12_0 = "openai/privacy-filter"
_RETIRED_OF_POLICY = ("may_send_input_moments", "may_send_basis_sketch")
_FIRST_PLAN_FIELDS = {"learning_rate", "local_steps", "local_epochs", "batch_size", "weight_decay", "max_grad_norm"}
_FIRST_PLAN_FIELDS |= {"warmup_steps", "seed", "freezes_lora_A", "lora_dropout"}
_OF_IDENTIFIERS = {"replace_identifiers", "public_values", "personal_values"}
_OF_IDENTIFIERS |= {"identifier_classifiers", "identifier_locale"}
_OF_FILTERS = {"split_column", "include", "exclude"}
_OMITTED_IF_FALSE = {"group_column", "ignore_columns", "image_range", "image_size", "keep_frozen", "one_hot"}
_OMITTED_IF_FALSE |= {"skip_empty", "group_by", "keep_windows", "label_map", "opt_out"}
_OMITTED_IF_FALSE |= {"groups_are_persons", "opt_out_may_match_nobody"}
_OMITTED_AT_DEFAULT = {"audio_column", "chosen_column", "rejected_column", "decimal_separator", "documents"}
_OMITTED_AT_DEFAULT |= {"batch_by_length", "system_message", "reasoning_column", "option_columns", "json_columns"}
_OMITTED_AT_DEFAULT |= {"answer_form", "enable_thinking", "teaches", *_OF_FILTERS, *_OF_IDENTIFIERS}


def stamped_plan(plan: TrainingPlan) -> dict[str, Any]:
    """Return the fields of a plan that the digest of a task's work covers."""
    return {name: value for name, value in asdict(plan).items() if value or name in _FIRST_PLAN_FIELDS}


def stamped_settings(sections: Mapping[str, Mapping[str, Any]], data: BaseModel) -> dict[str, dict[str, Any]]:
    """Return the dumped settings that the stamp of the data covers."""
    omitted = _OMITTED_AT_DEFAULT - data.model_dump(exclude_defaults=True).keys()
    own = {key: value for key, value in sections["data"].items() if key not in omitted}
    own["chat"] = bool(own["chat"])
    return {
        name: {
            key: value for key, value in each.items() if value not in (None, False, []) or key not in _OMITTED_IF_FALSE
        }
        for name, each in {**sections, "data": own}.items()
    }


def omitted_from_checkpoint_name(data: BaseModel) -> set[str]:
    """Return the data settings that the name of a checkpoint does not cover."""
    unset = {key for key in _OF_FILTERS if not getattr(data, key)}
    return unset | ({"teaches", *_OF_IDENTIFIERS} - data.model_dump(exclude_defaults=True).keys())


def stored_error(path: Path) -> Path:
    """Return the file of the carried error that belongs at this path."""
    return path if path.exists() else path.with_name(path.name.removeprefix(ROTATED_ERROR))


def current_history(content: bytes) -> bytes:
    """Return the JSON of a training history, in which 0.4.0 had another name for one field."""
    return content.replace(b'"core_beside":', b'"extra_core_rank":')


def current_settings(dumped: Mapping[str, Any]) -> dict[str, Any]:
    """Return a history's settings. Up to 0.12.0, they lack `teaches`, and hold the default classifier as if chosen."""
    data = dict(dumped.get("data", {}))
    if "teaches" in data or data.get("identifier_classifiers") != [_CLASSIFIER_OF_0_12_0]:
        return dict(dumped)
    del data["identifier_classifiers"]
    return {**dumped, "data": data}


def current_policy(content: Any) -> Any:
    """Return a site's policy without the switches of what no site sends any more."""
    if not isinstance(content, dict):
        return content
    return {key: value for key, value in content.items() if key not in _RETIRED_OF_POLICY}


def fixed_parts_in(stored: Mapping[str, Any]) -> Any:
    """Return the fixed parts of a site's secure reports. Earlier releases kept only the latest sum's values."""
    return stored.get("fixed", stored.get("values", {}))


def sources_in_gain(gain: Mapping[str, Any]) -> tuple[str, str]:
    """Return the digests of a model's global adapter and training data, which up to 0.9.0 only its gain names."""
    return gain["of"], gain.get("train_digest", "")
