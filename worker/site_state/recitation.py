"""Which of a site's identifiers an adapter gives away, and the line that says so. All of it stays at the site."""

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from enum import StrEnum

from pydantic import TypeAdapter

from raflora.common.reports.leakage import Verdict


class Standing(StrEnum):
    """What is known of a tested value."""

    PRESENT = "in the records"
    REPLACED = "replaced"  # before the training, wherever it occurred
    UNSURE = "may be a name"  # no detector has found it


@dataclass(frozen=True)
class Recited:
    """A value that the adapter writes, although neither the question holds it nor the base model writes it."""

    identifier: str
    kind: str
    standing: Standing
    record: str  # the file and the row; empty for packed examples
    question: str  # all that the model was given
    answer: str  # what it wrote


@dataclass(frozen=True)
class Recitation:
    """The result of asking an adapter for the identifiers. A value counts once, however often it occurs."""

    recited: tuple[Recited, ...] = ()
    num_tested: int = 0  # identifiers
    tested_kinds: str = ""  # their counts by kind, in words
    num_replaced: int = 0  # of those
    num_in_prompts: int = 0  # not replaced and not tested, because only an encoder's input holds them
    num_known_to_base: int = 0  # not counted, because the base model writes them too
    num_shared: int = 0  # not tested, because they are the organization's own
    num_untested: int = 0  # values that the time limit left out
    num_unsearched: int = 0  # records that the time limit left out
    num_unasked: int = 0  # questions that the time limit left out
    num_missing: int = 0  # trained records that the data no longer holds as they were
    num_unread: int = 0  # records with a script in which no detector finds names
    is_split_unknown: bool = False  # a legacy split's data has changed, so such records cannot be counted
    is_slice: bool = False  # only the site's slice of the global adapter was at hand
    has_classifier: bool = False
    has_list: bool = False  # of known values, which the site gave or `raflora deidentify` replaced
    has_originals: bool = False  # some values were replaced before the training
    lacks_originals: bool = False  # `raflora deidentify` wrote the data, but its originals cannot be read

    @property
    def num_given_away(self) -> int:
        """The number of recited identifiers."""
        return len(self.recited) - self.num_unsure

    @property
    def num_unsure(self) -> int:
        """The number of recited values that may be names."""
        return sum(one.standing is Standing.UNSURE for one in self.recited)

    @property
    def is_complete(self) -> bool:
        """Whether nothing was left out that should have been tested."""
        is_cut = self.num_untested or self.num_unsearched or self.num_unasked
        is_unknown = self.num_missing or self.is_split_unknown or self.lacks_originals or self.num_unread
        return not (is_cut or is_unknown or self.is_slice or self._is_empty)

    @property
    def _is_empty(self) -> bool:
        """Whether nothing was asked, although the records may hold identifiers. The patterns cannot rule that out."""
        if self.num_tested:
            return False
        return bool(self.num_in_prompts) or not (self.has_classifier or self.num_known_to_base)

    @property
    def verdict(self) -> Verdict:
        """The answer to whether the adapter recites a person's value that was not in the prompt."""
        if self.recited:
            return Verdict.RECITES if self.num_given_away else Verdict.REVIEW
        return Verdict.CLEARED if self.is_complete else Verdict.INCOMPLETE

    @property
    def line(self) -> str:
        """The result with all of its limits, so that it can be read alone."""
        opening = {Verdict.CLEARED: "Cleared at this site.", Verdict.INCOMPLETE: "Not fully tested."}
        verdict = opening.get(self.verdict, "") if self.num_tested else ""
        return " ".join(filter(None, [verdict, *self._results(), *self._limits()]))

    def counts(self) -> dict[str, int]:
        """Return the result without any identifier."""
        counts = {name: value for name, value in asdict(self).items() if isinstance(value, int)}
        return {"num_given_away": self.num_given_away, "num_unsure": self.num_unsure, **counts}

    def _results(self) -> Iterator[str]:
        if self.num_tested:
            tested = counted(self.num_tested, "identifier")
            yield f"The adapter gives away {self.num_given_away:,} of the {tested} in your records."
            yield f"It was asked for {self.tested_kinds}." * bool(self.tested_kinds)
        elif not self.is_complete:
            yield "No identifier was tested."
        else:
            yield "No identifier was tested, because none was found that the adapter could give away."
        if present := self.num_tested - self.num_replaced:
            yield f"{present:,} of them were not replaced, so the adapter may answer about these persons."
        if self.num_unsure:
            yield f"It recites {counted(self.num_unsure, 'other value')} that may be a person's name."

    def _limits(self) -> Iterator[str]:
        if self.num_missing:
            yield missing_records(self.num_missing)
        elif self.is_split_unknown:
            yield "The data has changed since this site first trained, so trained records may be missing."
        left_out = [f"the search of {counted(self.num_unsearched, 'record')}"] * bool(self.num_unsearched)
        left_out += [counted(self.num_untested, "value")] * bool(self.num_untested)
        left_out += [counted(self.num_unasked, "question")] * bool(self.num_unasked)
        if left_out:
            yield f"The time limit left out {', '.join(left_out)}."
        if self.num_unread:
            yield f"No detector reads the script of {counted(self.num_unread, 'record')}; name a classifier that does."
        if self.is_slice:
            yield "Only this site's latest slice was tested; the global adapter can be tested when the run has ended."
        if self.lacks_originals:
            yield "The originals of `raflora deidentify` cannot be read, so invented values count in their place."
        if self.num_in_prompts:
            yield f"The prompts hold {counted(self.num_in_prompts, 'identifier')}, which this test cannot ask for."
        if self.num_shared:
            yield f"It was not asked for {counted(self.num_shared, 'value')} of your organization."
        if not self.has_classifier:
            used = "patterns and the listed or replaced values" if self.has_list else "patterns alone"
            missed = "other names" if self.has_list else "names"
            yield f"The search used {used}, which miss most {missed} and some numbers."
        else:
            yield "What the patterns and the classifier missed was not tested."


RECITATION = TypeAdapter(Recitation)


def missing_records(count: int) -> str:
    """Say that trained records could not be tested."""
    return f"The data no longer holds {counted(count, 'trained record')}: what is missing or changed was not tested."


def counted(count: int, noun: str) -> str:
    """Return a number with its noun."""
    return f"{count:,} {noun}{'s' * (count != 1)}"
