"""Reads a model's config.json and tensor names without transformers.

The files come from a local folder or the Hugging Face Hub. Hub requests are anonymous and never download weights.
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError, safe_open

from raflora.common.settings import hub_address

if TYPE_CHECKING:
    from huggingface_hub import HfApi

_OTHER_FORMAT = "is not in the format that transformers writes"
_HUB_ID = re.compile(r"[\w.-]+(/[\w.-]+)?", re.ASCII)
_UNNAMED = re.compile(r"LABEL_\d+")
_SHARD = re.compile(r"[\w.-]+\.safetensors", re.ASCII)
# The fields of config.json that give the number of transformer blocks.
BLOCKS = ("num_hidden_layers", "n_layers", "n_layer", "num_layers")
DECODER_BLOCKS = ("num_decoder_layers", "decoder_layers")

Shapes = Mapping[str, tuple[int, ...]]  # by tensor name


class MetadataUnavailable(Exception):
    """The model's metadata could not be read. The message is a clause to embed in a longer sentence."""


@dataclass(frozen=True)
class ModelMetadata:
    """The fields of config.json that `raflora init` uses."""

    family: str  # model_type, such as distilbert
    classes: tuple[str, ...]  # the transformers classes that the checkpoint was saved from
    labels: tuple[str, ...]  # labels of the head; empty if there is no head or its labels are unnamed
    narrowest: int = 0  # width of the narrowest linear layer; 0 if unknown
    is_encoder_decoder: bool = False
    is_decoder: bool = False  # an encoder family that is configured to attend only to earlier tokens
    per_rank: int = 0  # LoRA parameters per rank on all linear layers, rather too many than too few; 0 if unknown
    is_multimodal: bool = False  # the checkpoint holds a vision tower beside its language model
    has_experts: bool = False
    has_vision: bool = False  # like `is_multimodal`, but also if the language model's fields are at the top level


def read_metadata(model: str) -> ModelMetadata:
    """Read config.json from a folder or a Hub ID. Raises MetadataUnavailable if it cannot be read."""
    content = read_json(model, "config.json")
    family, classes, labels = (content.get(key) for key in ("model_type", "architectures", "id2label"))
    names = [str(name) for name in labels.values()] if isinstance(labels, dict) else []
    is_named = not all(_UNNAMED.fullmatch(name) for name in names)
    return ModelMetadata(
        family if isinstance(family, str) else "",
        tuple(map(str, classes)) if isinstance(classes, list) else (),
        tuple(names) if is_named else (),
        _narrowest(content),
        is_encoder_decoder=content.get("is_encoder_decoder") is True,
        is_decoder=content.get("is_decoder") is True or content.get("causal") is True,
        per_rank=_per_rank(content),
        is_multimodal=all(isinstance(content.get(part), dict) for part in ("text_config", "vision_config")),
        has_experts=config_number(content, "num_experts", "num_local_experts", "n_routed_experts") > 1,
        has_vision=isinstance(content.get("vision_config"), dict),
    )


def _narrowest(config: Mapping[str, Any]) -> int:
    """Return the narrowest layer width. With grouped-query attention, keys and values are narrower than the model."""
    width, _, shared = attention_widths(config)
    names = "intermediate_size", "hidden_dim", "n_inner", "shared_expert_intermediate_size"
    return min((size for size in (width, shared, *(config_number(config, name) for name in names)) if size), default=0)


def _per_rank(config: Mapping[str, Any]) -> int:
    """Return the sum of both sides of all linear layers, as if the blocks were LLaMA's. Others have fewer layers."""
    width, queries, shared = attention_widths(config)
    inner = config_number(config, "intermediate_size", "hidden_dim", "n_inner", "d_ff", "ffn_dim") or 4 * width
    attention = 2 * (width + queries) + 2 * (width + (shared or queries))
    blocks = config_number(config, *BLOCKS)
    decoder_blocks = config_number(config, *DECODER_BLOCKS)  # these also have cross-attention
    return (blocks + decoder_blocks) * (attention + 3 * (width + inner)) + decoder_blocks * attention


def attention_widths(config: Mapping[str, Any]) -> tuple[int, int, int]:
    """Return the width of the model, of its queries, and of grouped keys and values. 0 means unknown."""
    width = config_number(config, "hidden_size", "dim", "d_model", "n_embd")
    heads = config_number(config, "num_attention_heads", "n_heads", "n_head")
    head = config_number(config, "head_dim") or (width // heads if heads else 0)
    return width, heads * head or width, config_number(config, "num_key_value_heads") * head


def config_number(config: Mapping[str, Any], *names: str) -> int:
    """Return the first of these fields of config.json that is a positive integer, or 0."""
    text_config = config.get("text_config")  # present in multimodal models
    fields = text_config if isinstance(text_config, dict) else config
    return next((value for name in names if isinstance(value := fields.get(name), int) and value > 0), 0)


def read_settings(model: str, name: str) -> Mapping[str, Any]:
    """Return one of a model's or an adapter's JSON files, or nothing if it cannot be read."""
    try:
        return read_json(model, name)
    except MetadataUnavailable:
        return {}


def has_only_pickled_weights(model: str) -> bool:
    """Return whether the model's weights are known to exist, but not as safetensors."""
    exists = partial(_exists, model)
    pickled, safe = ((name, f"{name}.index.json") for name in ("pytorch_model.bin", "model.safetensors"))
    try:
        return any(map(exists, pickled)) and not any(map(exists, safe))
    except MetadataUnavailable:  # a request without an answer does not show that a file is missing
        return False


def lacks_chat_template(model: str) -> bool:
    """Return whether the model's tokenizer is known to have no chat template."""
    try:
        if read_json(model, "tokenizer_config.json").get("chat_template"):
            return False
        return not any(_exists(model, name) for name in ("chat_template.jinja", "chat_template.json"))
    except MetadataUnavailable:
        return False


def local_copy(model: str, revision: str | None = None) -> str:
    """Return the model's folder, or its snapshot with weights in the Hub's cache, or else `model` unchanged."""
    folder = Path(model).expanduser()
    if folder.is_dir():
        return str(folder)
    from huggingface_hub import try_to_load_from_cache  # noqa: PLC0415 - slow to import

    for name in ("model.safetensors", "model.safetensors.index.json"):
        with suppress(ValueError):  # not a valid ID
            if isinstance(found := try_to_load_from_cache(model, name, revision=revision), str):
                return str(Path(found).parent)
    return model


def read_tensor_names(model: str) -> frozenset[str]:
    """Return the names of the tensors in the model's checkpoint. Raises MetadataUnavailable if they cannot be read."""
    try:
        return frozenset(_read_shapes(model, "model.safetensors"))
    except MetadataUnavailable:
        return frozenset(read_json(model, "model.safetensors.index.json").get("weight_map") or ())


def read_tensor_shapes(model: str) -> Shapes:
    """Return the shapes of the checkpoint's tensors, from the header of each file. Raises MetadataUnavailable."""
    index = read_settings(model, "model.safetensors.index.json").get("weight_map")
    shapes: dict[str, tuple[int, ...]] = {}
    for file in sorted(set(map(str, index.values()))) if isinstance(index, dict) else ["model.safetensors"]:
        if not _SHARD.fullmatch(file):
            raise MetadataUnavailable(f"the index of {model} names {file!r}; expected a safetensors file beside it")
        shapes |= _read_shapes(model, file)
    return shapes


def read_json(model: str, name: str) -> Mapping[str, Any]:
    """Parse one of the model's JSON files. Raises MetadataUnavailable."""
    folder = Path(model).expanduser()
    with _reading(model, name):
        found = json.loads((folder / name).read_bytes() if folder.is_dir() else _download(model, name))
    if not isinstance(found, dict):
        raise MetadataUnavailable(f"{name} of {model} {_OTHER_FORMAT}")
    return found


def _download(model: str, name: str) -> bytes:
    # Unlike a download, which is retried, this fails at once on a machine that cannot reach the Hub.
    if not _exists(model, name):
        raise MetadataUnavailable(f"the Hub does not serve {name} of {model} without a login")
    # In the usual cache, a newer revision without weights would hide the one that a worker has.
    with _hub(model, name) as hub, TemporaryDirectory() as cache:
        return Path(hub.hf_hub_download(model, name, cache_dir=cache)).read_bytes()


def _read_shapes(model: str, name: str) -> Shapes:
    if (folder := Path(model).expanduser()).is_dir():
        with _reading(model, name), safe_open(folder / name, "numpy") as file:
            return {key: tuple(file.get_slice(key).get_shape()) for key in file.keys()}  # noqa: SIM118 - no dict
    with _hub(model, name) as hub:
        tensors = hub.parse_safetensors_file_metadata(model, name).tensors
    return {key: tuple(tensor.shape) for key, tensor in tensors.items()}


def _exists(model: str, name: str) -> bool:
    if (folder := Path(model).expanduser()).is_dir():
        return (folder / name).is_file()
    with _hub(model, name) as hub:
        return hub.file_exists(model, name)


@contextmanager
def _reading(model: str, name: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise MetadataUnavailable(f"{name} of {model} cannot be read ({error})") from None
    except ValueError, SafetensorError:
        raise MetadataUnavailable(f"{name} of {model} {_OTHER_FORMAT}") from None


@contextmanager
def _hub(model: str, name: str) -> Iterator[HfApi]:
    """Yield an anonymous client of the Hub, and turn its errors into MetadataUnavailable."""
    if not (_HUB_ID.fullmatch(model) and hub_address()):
        raise MetadataUnavailable(f"there is no folder {model} on this machine, and it cannot be looked up on the Hub")
    from huggingface_hub import HfApi, errors  # noqa: PLC0415 - slow to import
    from huggingface_hub.utils import httpx  # type: ignore[attr-defined]  # noqa: PLC0415

    try:
        yield HfApi(hub_address(), token=False)
    except errors.HfHubHTTPError as error:
        why = f"{error.response.status_code} {error.response.reason_phrase}"
        raise MetadataUnavailable(f"the Hub does not serve {name} of {model} without a login ({why})") from None
    except (OSError, httpx.HTTPError, errors.SafetensorsParsingError) as error:
        raise MetadataUnavailable(f"{name} of {model} cannot be read ({error})") from None
    except httpx.InvalidURL, ImportError, ValueError:  # the text of these may quote the proxy's password
        raise MetadataUnavailable(f"{name} of {model} cannot be read: the ID or a proxy variable is invalid") from None
