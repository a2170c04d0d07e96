"""What a model's own files say of it, read without transformers: its config.json, and the names of its weights.

They lie in a folder or on the hub, of which no more than these lines is read: never the weights, never as somebody.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Any, BinaryIO
from urllib.error import HTTPError
from urllib.request import urlopen

from raflora.common.settings import hub_address

HUB_SECONDS = 10.0  # for one answer of the hub
_MOST_BYTES = 64 << 20  # of a description; a checkpoint's names take a few hundred kilobytes
_LENGTH_BYTES = 8  # a safetensors file begins with its description's length
_HUB_ID = re.compile(r"[\w.-]+(/[\w.-]+)?", re.ASCII)
_UNNAMED = re.compile(r"LABEL_\d+")


class NotDescribed(Exception):
    """Why nothing could be read, as the end of a sentence."""


@dataclass(frozen=True)
class Description:
    """What config.json says."""

    family: str  # model_type, such as distilbert
    classes: tuple[str, ...]  # of transformers: what the checkpoint was saved from
    labels: tuple[str, ...]  # what its head tells apart; none if it has no head, or one without names
    narrowest: int = 0  # how wide its narrowest linear layers are, as far as that is told; 0: it is not


def description_of(model: str) -> Description:
    """Of a folder or a hub id. Raises NotDescribed."""
    content = _content_of(model, "config.json")
    family, classes, labels = (content.get(key) for key in ("model_type", "architectures", "id2label"))
    names = [str(name) for name in labels.values()] if isinstance(labels, dict) else []
    is_named = not all(_UNNAMED.fullmatch(name) for name in names)
    return Description(
        family if isinstance(family, str) else "",
        tuple(map(str, classes)) if isinstance(classes, list) else (),
        tuple(names) if is_named else (),
        _narrowest(content),
    )


def _narrowest(config: Mapping[str, Any]) -> int:
    """Keys and values are narrower than the model where several heads of attention share them."""
    of_texts = config.get("text_config")  # where a model also sees
    told = of_texts if isinstance(of_texts, dict) else config

    def number(*names: str) -> int:
        return next((value for name in names if isinstance(value := told.get(name), int) and value > 0), 0)

    width, heads = number("hidden_size", "dim", "d_model", "n_embd"), number("num_attention_heads", "n_heads", "n_head")
    shared = number("num_key_value_heads") * (number("head_dim") or (width // heads if heads else 0))
    return min((size for size in (width, shared) if size), default=0)


def weights_of(model: str) -> frozenset[str]:
    """The names of the tensors in its checkpoint. Raises NotDescribed."""
    try:
        return frozenset(_content_of(model, "model.safetensors"))
    except NotDescribed:
        return frozenset(_content_of(model, "model.safetensors.index.json").get("weight_map") or ())


def _content_of(model: str, name: str) -> Mapping[str, Any]:
    """What a file describes: the whole of a JSON file, the beginning of one with weights."""
    try:
        with _opened(model, name) as file:
            is_json = name.endswith(".json")
            length = _MOST_BYTES if is_json else int.from_bytes(file.read(_LENGTH_BYTES), "little")
            found = json.loads(file.read(min(length, _MOST_BYTES)))
    except HTTPError as error:
        why = f"{error.code} {error.reason}"
        raise NotDescribed(f"without a login the hub shows no {name} of {model} ({why})") from None
    except (HTTPException, OSError) as error:
        raise NotDescribed(f"{name} of {model} cannot be read ({getattr(error, 'reason', error)})") from None
    except ValueError:
        found = None
    if not isinstance(found, dict):
        raise NotDescribed(f"{name} of {model} is not what transformers writes")
    return found


def _opened(model: str, name: str) -> BinaryIO:
    folder = Path(model).expanduser()
    if folder.is_dir():
        return (folder / name).open("rb")
    hub = hub_address() if _HUB_ID.fullmatch(model) else ""
    if not hub:
        raise NotDescribed(f"there is no folder {model} on this machine, and the hub cannot be asked for it")
    found: BinaryIO = urlopen(f"{hub}/{model}/resolve/main/{name}", timeout=HUB_SECONDS)  # noqa: S310 - http(s) alone
    return found
