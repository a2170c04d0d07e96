"""The names and the common words that Faker lists for a locale.

Only its lists are used, in sorted order: its own draws depend on earlier ones, and in some locales on the process.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Literal

from faker import Faker
from faker.config import AVAILABLE_LOCALES

from raflora.common.errors import ConfigError
from raflora.worker.deidentification.findings import WORD, folded
from raflora.worker.deidentification.word_lists import ALSO_NAMES, FUNCTION_WORDS

type Gender = Literal["female", "male", "last"]  # a name that shows none is replaced like a last name

DEFAULT_LOCALE = "en_US"
_NAME_LOCALES = ("en_US", "en_GB", "en_IN", "de_DE", "fr_FR", "es_ES", "it_IT", "nl_NL", "pl_PL", "pt_BR", "tr_TR")
_WORD_LOCALES = ("en_US", "de_DE")
# Frequent words that Faker lacks, or that are names too.
_COMMON = """
    am an are as at be been can dear did does had has hello hey hi is it me no not of oh ok okay please sorry sure
    thank thanks the was were yes patient patients doctor nurse clinic hospital center centre medical health care
    university saint st santa san mount new north south east west monday tuesday wednesday thursday friday saturday
    sunday january february march april may june july august september october november december visa mastercard
    patientin herr frau klinik kein keine keinen sehr liebe lieber geehrte geehrter kollege kollegin arzt geb
    el la los las le les un une una il je tu en et con por para per non que
"""
_NO_PERSONS = frozenset(  # first names that more often stand for a place, a brand or a faith
    {"austin", "brooklyn", "carolina", "chad", "charlotte", "cheyenne", "christian", "dakota", "dallas", "devon"}
    | {"georgia", "israel", "jordan", "madison", "mercedes", "savannah", "sierra", "sydney", "victoria", "virginia"}
)
_ENDINGS = ("s", "es", "d", "ed", "ing", "ly")
_SHORTEST_STEM = 4
_FEWEST = 20  # names in a list from which replacements are drawn


@dataclass(frozen=True)
class Names:
    """The names of one locale that are a single word."""

    female: Sequence[str]
    male: Sequence[str]
    last: Sequence[str]


@dataclass(frozen=True)
class Lexicon:
    """Folded words."""

    female: frozenset[str]
    male: frozenset[str]
    last: frozenset[str]
    common: frozenset[str]
    alone: frozenset[str]  # the first names that need no last name to be taken for one

    def is_given_name(self, key: str) -> bool:
        """Return whether a folded word is a first name."""
        return key in self.female or key in self.male

    def is_name(self, key: str) -> bool:
        """Return whether a folded word is a first or a last name."""
        return self.is_given_name(key) or key in self.last

    def may_be_name(self, key: str) -> bool:
        """Return whether a folded word is a known name, or no ordinary word."""
        return key not in FUNCTION_WORDS and (self.is_name(key) or key in ALSO_NAMES or not self.is_ordinary(key))

    def is_ordinary(self, key: str) -> bool:
        """Return whether a folded word, or its stem, is an ordinary word. It may be a name too."""
        stems = (key.removesuffix(ending) for ending in _ENDINGS if len(key) - len(ending) >= _SHORTEST_STEM)
        return any(each in self.common or each in ALSO_NAMES for each in (key, *stems))


def check_locale(locale: str) -> None:
    """Raise ConfigError if Faker lacks the locale, or has no names in its language."""
    if locale not in AVAILABLE_LOCALES:
        similar = [each for each in AVAILABLE_LOCALES if each[:2] == locale[:2].lower()] or _NAME_LOCALES
        raise ConfigError(f"locale {locale}: expected one of Faker's locales, such as {', '.join(similar)}")
    names_of(locale)


@cache
def names_of(locale: str) -> Names:
    """Return the names to draw from. A list that the locale lacks comes from its others. Raises ConfigError."""
    female, male, last, first = _name_lists(locale)
    return Names(*(names if len(names) >= _FEWEST else first for names in (female, male, last)))


def gender_of(key: str, locale: str) -> Gender:
    """Return the gender of a folded first name, by the locale's own lists if they have it."""
    lexicon = lexicon_of(locale)
    for female, male in (_own_first_names(locale), (lexicon.female, lexicon.male)):
        if key in female or key in male:
            return "male" if key not in female else "female" if key not in male else "last"
    return "last"


@cache
def names_to_draw(locale: str, gender: Gender) -> Sequence[str]:
    """Return the names that show this gender and no other, and are no ordinary words."""
    names: Sequence[str] = getattr(names_of(locale), gender)
    lexicon = lexicon_of(locale)
    keys = {name: folded(name) for name in names}
    plain = [name for name, key in keys.items() if gender_of(key, locale) == gender and not lexicon.is_ordinary(key)]
    return plain if len(plain) >= _FEWEST else names


@cache
def lexicon_of(locale: str) -> Lexicon:
    """Return the first names of this and some other locales, and the common words of this one, English and German."""
    lists = [_name_lists(each) for each in (locale, *_NAME_LOCALES)]
    female = {folded(name) for each in lists for name in each[0]}
    male = {folded(name) for each in lists for name in each[1]}
    last = {folded(name) for each in lists for name in each[2]}
    words = [*_COMMON.split(), *FUNCTION_WORDS]
    for each in (locale, *_WORD_LOCALES):
        lorem = _provider(each, "lorem")
        if lorem.__lang__ != "la":  # which stands in for a missing list
            words += [*lorem.word_list, *(word for part in lorem.parts_of_speech.values() for word in part)]
    common = frozenset(map(folded, words))
    alone = {folded(name) for each in (locale, DEFAULT_LOCALE) for name in _name_lists(each)[3]} - common - _NO_PERSONS
    return Lexicon(frozenset(female), frozenset(male), frozenset(last), common, frozenset(alone))


@cache
def _own_first_names(locale: str) -> tuple[frozenset[str], frozenset[str]]:
    female, male, *_ = _name_lists(locale)
    return frozenset(map(folded, female)), frozenset(map(folded, male))


@cache
def _name_lists(locale: str) -> list[list[str]]:
    """Return the female, male, last and first names of the locale, or else of another one of its language."""
    language = locale.partition("_")[0]
    related = sorted(each for each in AVAILABLE_LOCALES if each.startswith(f"{language}_"))
    for each in (locale, f"{language}_{language.upper()}", *related):
        person = _provider(each, "person") if each in AVAILABLE_LOCALES else None
        if person is None or person.__lang__.partition("_")[0] != language:  # Faker's stand-in is American
            continue
        female, male = (_single_words(getattr(person, f"first_names_{sex}", ())) for sex in ("female", "male"))
        last = getattr(person, "unisex_last_names", person.last_names)  # where Faker keeps the Polish ones
        first = _single_words(person.first_names)
        first = first if len(first) >= _FEWEST else sorted({*female, *male})
        if len(first) >= _FEWEST:
            return [female, male, _single_words(last), first]
    raise ConfigError(f"locale {locale}: Faker has no names in this language; choose another, such as en_GB")


def _single_words(names: Iterable[str]) -> list[str]:
    return sorted({name for name in names if WORD.sub("", name) == ""})


def _provider(locale: str, name: str) -> Any:
    return Faker(locale, providers=[f"faker.providers.{name}"]).provider(f"faker.providers.{name}")
