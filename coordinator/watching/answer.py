"""The form of the summary's answers."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Answer:
    """The answer to one question. In its sentences, backticks enclose code."""

    headline: str
    details: tuple[str, ...] = ()
    command: str = ""
    needs_attention: bool = False
    more: tuple[str, ...] = ()  # shown only on request


def capitalized(text: str) -> str:
    """Return the text with its first letter in upper case."""
    return text[:1].upper() + text[1:]
