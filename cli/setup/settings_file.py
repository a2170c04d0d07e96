"""The text of a new federation.toml. Its order and comments are those of federation.toml.in, which has every key."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import tomlkit

from raflora.common.tasks import CUSTOM, Input, task_spec
from raflora.common.telemetry.metric_names import POOLED

_TEMPLATE = Path(__file__).with_name("federation.toml.in")
_COMMENT_COLUMN = 34


def settings_text(model: str, values: Mapping[str, Any]) -> str:
    """Return the file with these values. `model` is the text of [model] and of the start of [adapter]."""
    document = tomlkit.parse(_TEMPLATE.read_text(encoding="utf-8").replace("{model}", model))
    given = tomlkit.loads(model).unwrap()
    _fill(document, {**values, "limits": {}}, given, dict(_special_comments(values, given)))
    return document.as_string().rstrip() + "\n"


def _fill(table: Any, values: Mapping[str, Any], given: Mapping[str, Any], comments: Mapping[str, str]) -> None:
    """Set the values, and remove the other keys unless they are given."""
    for key in dict.fromkeys([*table, *values]):
        if isinstance(values.get(key), dict):
            own = {name.removeprefix(f"{key}."): comment for name, comment in comments.items()}
            _fill(table[key], values[key], given.get(key, {}), own)
        elif key in values:
            table[key] = values[key]
            item: Any = (table if isinstance(table, tomlkit.TOMLDocument) else table.value).item(key)
            if key in comments:
                item.trivia.comment = comments[key] and f"# {comments[key]}"
            width = max(2, _COMMENT_COLUMN - len(f"{key} = {item.as_string()}"))
            item.trivia.comment_ws = item.trivia.comment and " " * width
        elif key not in given:
            del table[key]


def _special_comments(values: Mapping[str, Any], given: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the keys whose usual comment does not hold for this federation, each with its own."""
    task = task_spec(given["model"]["task"])
    if values["adapter"]["global_rank"] > 128:
        yield "adapter.global_rank", "with only hundreds of records, 128 overfits less and lowers the traffic"
    if values["aggregation"].get("method") == "core":
        yield "adapter.global_rank", "the size of the core matrix that every site trains per layer"
        yield "aggregation.method", ""
    elif task.writes_answers:
        yield "rounds.passes", "over each site's records; a language model overfits soon"
    if "decay" in values["training"]:
        yield "training.learning_rate", ""
    if "initial" in given["adapter"]:
        yield "training.learning_rate", "by default a third of the usual rate, because the adapter is already trained"
    if "epsilon" in values["aggregation"]:
        yield "adapter.global_rank", "the size of each layer's core matrix; noise grows with it"
        yield "training.learning_rate", "scales the coordinator's step, which also shrinks with the noise"
        yield "training.batch_size", "records at a time; each round reads all of a site's records once"
    if task.input is Input.AUDIO:
        yield "evaluation.max_new_tokens", "the most that Whisper writes for one recording"
    if given["model"]["task"] == CUSTOM:
        yield "evaluation.metric", "selects the best adapter; any metric that the training script returns"
    if task.init_metric in POOLED:
        yield "evaluation.metric", "selects the best adapter; every class counts equally, however rare"
