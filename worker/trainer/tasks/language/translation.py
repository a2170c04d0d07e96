"""Translation: the language tokens of multilingual models, and records that hold one text per language.

The federation's labels are the source and the target language, or a single language that is both.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from transformers import AutoTokenizer

from raflora.common.text.languages import LANGUAGE_CODE, spelling_among
from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import DataError, Row, parse_literal
from raflora.worker.trainer.tasks.task import ModelError


@dataclass(frozen=True)
class Languages:
    """What selects the target language, besides the tokenizer's own settings."""

    generating: Mapping[str, int] = field(default_factory=dict)  # arguments of `generate`
    prefix: str = ""  # of every source text, such as ">>fra<< " for a Marian model with several target languages


def follow_languages(tokenizer: Any, languages: Sequence[str]) -> Languages:
    """Set the tokenizer to these languages. Raises ModelError if the model does not know one."""
    if not languages:
        return Languages()
    if prefixes := getattr(tokenizer, "supported_language_codes", ()):
        _check_known(languages[-1], [prefix.strip("<>") for prefix in prefixes])
        return Languages(prefix=f">>{languages[-1]}<< ")
    if not hasattr(tokenizer, "set_tgt_lang_special_tokens"):
        return Languages()
    added = (token.strip("_") for token in tokenizer.get_added_vocab())
    known = list(getattr(tokenizer, "lang_code_to_id", None) or filter(LANGUAGE_CODE.fullmatch, added))
    for language in languages:
        _check_known(language, known)
    tokenizer.src_lang = languages[0]
    tokenizer.tgt_lang = languages[-1]
    first, *_, last = tokenizer(text_target="")["input_ids"]
    if last == tokenizer.eos_token_id:
        return Languages({"forced_bos_token_id": first})
    # The original mBART ends a target with its language token, and its decoder starts with that.
    return Languages({"decoder_start_token_id": last} if type(tokenizer).__name__ == "MBartTokenizer" else {})


def check_languages(model: str, languages: Sequence[str]) -> None:
    """Raise ModelError if a folder's or Hub model's tokenizer lacks a language. An operator may have no tokenizer."""
    with suppress(OSError, ValueError, TypeError, ImportError):
        follow_languages(AutoTokenizer.from_pretrained(model, trust_remote_code=False), languages)


def in_language(row: Row, config: DataConfig, languages: Sequence[str], *, is_source: bool) -> Row:
    """Return the record with its source or its target as a text, if one column holds both. Raises DataError."""
    column = config.prompt_column
    texts = parse_literal(row.values.get(column)) if column == config.response_column else None
    if not isinstance(texts, Mapping):
        return row
    if not languages:
        raise DataError(
            f"{row.where}: column {column!r} holds the languages {', '.join(texts)}, but the federation names no "
            "direction; the operator sets it with `raflora init --source-language CODE --target-language CODE`"
        )
    wanted = languages[0 if is_source else -1]
    if not (key := spelling_among(wanted, texts)):
        raise DataError(f"{row.where}: column {column!r} holds {', '.join(texts)}; one text in {wanted!r} is expected")
    return replace(row, values={**row.values, column: texts[key]})


def _check_known(language: str, known: Sequence[str]) -> None:
    if language not in known:
        similar = spelling_among(language, known) or ", ".join(sorted(known))
        raise ModelError(f"the model has no language code {language!r}; it has {similar}")
