"""What a model or an adapter folder needs: weights that sites can train, languages, a chat template, and tokens."""

from collections.abc import Iterable, Mapping, Sequence
from os.path import expanduser
from pathlib import Path
from typing import Any

from raflora.cli.setup.model_files import has_only_pickled_weights, read_settings
from raflora.cli.support.formatting import named
from raflora.cli.support.output import has_torch, load_libraries
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.reports.preprocessing import MAX_CHAT_TEMPLATE_CHARACTERS
from raflora.common.text.languages import LANGUAGE_CODE
from raflora.worker.adapter_files.peft_format import CONFIG_FILE, chat_template_in

_TOKENIZER = "tokenizer_config.json"
# The tokenizers that mark each text with its language, and the usual ones of the families that have them.
_EXAMPLES = {"Nllb": "deu_Latn", "MBart50": "de_DE", "MBart": "de_DE", "M2M100": "de"}
_TOKENIZERS = {"m2m_100": "M2M100", "nllb-moe": "Nllb", "mbart": "MBart", "marian": "Marian"}
_OUTPUT_LAYERS = frozenset({"lm_head", "embed_out", "output_projection"})
_EMBEDDINGS = {"embed_tokens", "lm_head", "wte", "word_embeddings", "shared", "embed_in", "embed_out"}


def languages_in(folder: str) -> tuple[str, ...]:
    """Return the source and the target language with which a model's or an adapter's tokenizer was saved, if any."""
    settings = read_settings(folder, _TOKENIZER)
    for keys in (("src_lang", "tgt_lang"), ("source_lang", "target_lang")):
        if all(LANGUAGE_CODE.fullmatch(str(settings.get(key))) for key in keys):
            return tuple(dict.fromkeys(settings[key] for key in keys))
    return ()


def translation_languages(model: str, family: str, given: Sequence[str]) -> tuple[str, ...]:
    """Return the languages of a seq2seq federation. Raises ConfigError if the model needs others, or cannot be used."""
    if family not in _TOKENIZERS:
        return tuple(given)
    kind = str(read_settings(model, _TOKENIZER).get("tokenizer_class") or _TOKENIZERS[family]).partition("Tokenizer")[0]
    prefixes = [key.strip("<>") for key in read_settings(model, "vocab.json") if key[:2] + key[-2:] == ">><<"]
    languages = tuple(given) or (() if prefixes else languages_in(model))
    if not languages and (example := _EXAMPLES.get(kind) or next(iter(prefixes), "")):
        raise ConfigError(
            f"--model {model}: this model knows several languages, so it needs a source and a target language code, "
            f"such as {example}; pass --source-language CODE --target-language CODE"
        )
    if languages and has_torch():
        _check_languages(model, languages)
    return languages


def check_weight_files(model: str, *, has_config: bool) -> None:
    """Raise ConfigError if the model's weights are known to be in a form that no site loads."""
    path = Path(model).expanduser()
    if (path / CONFIG_FILE).is_file():
        raise ConfigError(f"--model {model}: holds an adapter ({CONFIG_FILE}); to start from it, pass --from-adapter")
    is_gguf = any(path.glob("*.gguf")) if path.is_dir() else model.lower().endswith((".gguf", "-gguf"))
    if is_gguf and not any(path.glob("*.safetensors")):
        raise ConfigError(f"--model {model}: GGUF weights cannot be trained; name the model that they were made from")
    if has_config and has_only_pickled_weights(model):
        raise ConfigError(
            f"--model {model}: its weights are only in pytorch_model.bin, a pickle, which sites never load; save the "
            "model and its tokenizer to a folder with save_pretrained, give that to the sites, and name it with --model"
        )


def check_output_layer(folder: str, layers: Iterable[str]) -> None:
    """Raise ConfigError if a language model's adapter has LoRA on the output layer."""
    if heads := sorted(name for name in layers if not _OUTPUT_LAYERS.isdisjoint(name.split("."))):
        raise ConfigError(
            f"{folder}: has LoRA on the output layer {named(heads)}, which no site can train, because the loss "
            "bypasses that layer to save memory; merge the adapter with PEFT's merge_and_unload, and use the result "
            "as --model at every site"
        )


def read_chat_template(folder: Path) -> str:
    """Return the chat template that was saved with an adapter, or "". Raises ConfigError if it cannot be used."""
    older = (read_settings(str(folder), name).get("chat_template") for name in ("chat_template.json", _TOKENIZER))
    template = chat_template_in(folder) or next(filter(None, older), "")
    if isinstance(template, list):
        template = {each.get("name"): each.get("template") for each in template if isinstance(each, dict)}.get(
            "default"
        )
    if not isinstance(template, str) or len(template) > MAX_CHAT_TEMPLATE_CHARACTERS:
        raise ConfigError(
            f"{folder}: has no default chat template of at most {MAX_CHAT_TEMPLATE_CHARACTERS} characters; save the "
            "one that the adapter was trained with as chat_template.jinja"
        )
    return template


def check_vocabulary(folder: Path, shapes: Mapping[str, tuple[int, ...]], model: str) -> None:
    """Raise ConfigError if the adapter, whose tensors have these shapes, uses tokens that its base model lacks."""
    config = read_settings(model, "config.json")
    size = config.get("vocab_size") or (config.get("text_config") or {}).get("vocab_size")
    rows = {shape[0] for name, shape in shapes.items() if len(shape) == 2 and _EMBEDDINGS & set(name.split(".")[-3:])}
    problem = f"its vocabulary has {max(rows - {size})} tokens instead of {size}" if size and rows - {size} else ""
    if (added := _added_tokens(str(folder))) and (known := _known_tokens(model)):
        pad = read_settings(str(folder), _TOKENIZER).get("pad_token")  # which is never read
        if new := sorted(token for token in added if token != pad and token not in known):
            problem = f"its tokenizer adds the tokens {named(new)} to the vocabulary"
    if problem:
        raise ConfigError(
            f"{folder}: {problem} of {model}, and added tokens are not supported; merge the adapter with PEFT's "
            "merge_and_unload, save the result and this folder's tokenizer, and use that as --model at every site"
        )


def _added_tokens(folder: str) -> set[str]:
    entries: list[Any] = [
        *(read_settings(folder, "tokenizer.json").get("added_tokens") or ()),
        *(read_settings(folder, _TOKENIZER).get("added_tokens_decoder") or {}).values(),
    ]
    return {*(str(entry.get("content")) for entry in entries), *read_settings(folder, "added_tokens.json")}


def _known_tokens(model: str) -> set[str]:
    """Return the model's tokens, or none if its vocabulary is not stored as JSON."""
    pieces = (read_settings(model, "tokenizer.json").get("model") or {}).get("vocab") or ()
    known = {piece if isinstance(piece, str) else piece[0] for piece in pieces}  # Unigram stores a score with each
    settings = read_settings(model, _TOKENIZER).values() if known else ()
    special = (each for value in settings for each in (value if isinstance(value, list) else [value]))
    return known and known | _added_tokens(model) | set(map(str, special))


def _check_languages(model: str, languages: Sequence[str]) -> None:
    load_libraries("check the languages")
    from raflora.worker.trainer.tasks.language.translation import check_languages  # noqa: PLC0415 - slow to import

    try:
        check_languages(expanduser(model), languages)
    except RafloraError as error:
        raise ConfigError(f"--model {model}: {error}") from None
