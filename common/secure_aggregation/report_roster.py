"""The roster of an evaluation's secure sum: which parts of the report are added up, and over which members.

Each part is a segment of its own, so one can stay masked while the others are unmasked. All parties derive the parts
from the members' signed offers, by three rules that keep any difference of sums from isolating a site:

- A part covers at least `min_organisations` organizations.
- A fixed part, which holds figures that are the same for every adapter, is summed only over whole groups. The members
  that first add it up form a group for good.
- Parts that depend on the adapter overlap: a confusion matrix holds the accuracy. The members fall into cells by the
  parts that they are in, and every cell has enough organizations.
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from itertools import chain, combinations, islice

from pydantic import TypeAdapter, ValidationError

from raflora.common.errors import InvalidRequest
from raflora.common.reports.vectors import OF_TEST_RECORDS
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster
from raflora.common.secure_aggregation.wide_sum import MAX_SUM

# By part: its number of values, and the tag of the site's group. "": no group yet; None: the part is not fixed.
type Holdings = Mapping[str, tuple[int, str | None]]
type Group = frozenset[str]

MAX_PARTS = 80
MAX_WORDS = 250_000  # a masked vector travels in one message
PART_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}(/[a-z][a-z0-9_]{0,62})?")
RESAMPLED = "resampled"  # in place of a tag: the site has evaluated other records than in its group's first sum
_DIGEST_CHARACTERS = 64
_MAX_GUESSES = 256  # at the members that a group lacks; enough for any subset of eight sites without a group
_HOLDINGS = TypeAdapter(dict[str, tuple[int, str | None]])
_MISSING = "a site of the earlier sums is missing or withholds its own, and the difference would reveal its figures"
_RESAMPLED = "evaluation.max_examples differs from the first sum's, which would reveal a site's figures; restore it"
_TOO_FEW = "fewer than {} organizations offer the same figures, or have joined since the first sum"
_DROPPED = "a site dropped out during the sum, and the rest would reveal too much"


@dataclass(frozen=True)
class Part:
    """One part of the report, and the members whose values are in its sum. The others add zeros."""

    name: str
    size: int
    is_fixed: bool
    groups: tuple[Group, ...]  # of a fixed part; otherwise its cells

    @property
    def members(self) -> Group:
        """The members whose values are in the sum."""
        return frozenset[str]().union(*self.groups)


@dataclass(frozen=True)
class ReportRoster(Roster):
    """A roster whose segments are the parts of a report. Every member owns all of them."""

    parts: tuple[Part, ...] = ()
    left_out: tuple[tuple[str, str], ...] = ()  # the name of each part that lacks an offered site, and the reason

    @cached_property
    def digest(self) -> bytes:
        """The SHA-256 of the members and the parts."""
        parts = [[part.name, part.size, part.is_fixed, sorted(map(sorted, part.groups))] for part in self.parts]
        plain = Roster(self.attempt, self.members, self.limit, self.min_organisations)
        return sha256(plain.digest + json.dumps(parts).encode()).digest()

    @cached_property
    def segments(self) -> tuple[tuple[int, int], ...]:
        """One segment for each part."""
        return tuple((place, place + 1) for place in range(len(self.parts)))

    def opens(self, segment: int, arrived: Collection[str]) -> bool:
        """Return whether a part may be unmasked, given the clients whose vectors arrived."""
        if segment >= len(self.parts):
            return False
        part = self.parts[segment]
        present = [(group, found) for group in part.groups if (found := group.intersection(arrived))]
        return bool(present) and all(found == group if part.is_fixed else self.hides(found) for group, found in present)

    def hides(self, clients: Iterable[str]) -> bool:
        """Return whether these members belong to enough organizations."""
        return len({self.member(client_id).organisation for client_id in clients}) >= self.min_organisations

    def withheld(self, arrived: Collection[str]) -> str:
        """Say which figures are missing from the sum, and why. Empty if none are."""
        closed = [(part.name, _DROPPED) for place, part in enumerate(self.parts) if not self.opens(place, arrived)]
        titles = defaultdict[str, dict[str, None]](dict)
        summed = {part.name for part in self.parts}
        for name, reason in (*self.left_out, *closed):
            title = name.partition("/")[0].replace("_", " ")
            titles[reason][f"some sites' {title}" if name in summed and reason != _DROPPED else title] = None
        return "; ".join(f"{', '.join(found)} withheld because {reason}" for reason, found in titles.items())


def report_attempt(manifest_digest: str, number: int, attempt: int) -> Attempt:
    """Return the identifier of an evaluation's sum. No training round has the same one."""
    return Attempt(f"evaluation/{manifest_digest}", number, attempt)


def read_holdings(text: str, whose: str) -> Holdings:
    """Parse what a member offers to add up, which follows the digest of its plan. Raises InvalidRequest."""
    try:
        found = _HOLDINGS.validate_json(text[_DIGEST_CHARACTERS:])
    except ValidationError:
        raise InvalidRequest(f"{whose}: the offer does not list the parts of a report") from None
    if len(found) > MAX_PARTS or not all(PART_NAME.fullmatch(name) and size > 0 for name, (size, _) in found.items()):
        raise InvalidRequest(f"{whose}: the offer has more than {MAX_PARTS} parts, or an invalid name or size")
    return found


def tag_of(group: Iterable[str]) -> str:
    """Return the digest by which the members of a group recognize that it is whole."""
    return sha256("\n".join(sorted(group)).encode()).hexdigest()[:32]


def report_roster(attempt: Attempt, members: Sequence[Member], plans: Sequence[str], fewest: int) -> ReportRoster:
    """Return the roster for these members, given each one's `Offer.plan`. Raises InvalidRequest."""
    holders = defaultdict[tuple[str, int, bool], dict[str, str]](dict)
    for member, plan in zip(members, plans, strict=True):
        for name, (size, tag) in read_holdings(plan, f"member {member.client_id!r}").items():
            holders[name, size, tag is not None][member.client_id] = tag or ""
    roster = ReportRoster(attempt, tuple(replace(member, rank=MAX_PARTS) for member in members), MAX_SUM, fewest)
    parts = list[Part]()
    left_out = list[tuple[str, str]]()
    cells = list[Group]()
    room = MAX_WORDS
    # The fixed parts come first, then those that most members offer.
    for (name, size, is_fixed), tags in sorted(holders.items(), key=lambda one: (not one[0][2], -len(one[1]), one[0])):
        groups = list[Group]()
        if size <= room and len(parts) < MAX_PARTS:
            if is_fixed:
                groups = _whole_groups(tags, roster.hides)
                cells = cells or (groups if name in OF_TEST_RECORDS else [])
            else:
                groups, cells = _cells_for(frozenset(tags), cells, roster.hides)
        part = Part(name, size, is_fixed, tuple(groups))
        absent = tags.keys() - part.members
        reasons = {"": _TOO_FEW.format(fewest), RESAMPLED: _RESAMPLED}
        left_out += sorted({(name, reasons.get(tags[one], _MISSING)) for one in absent})
        if groups:
            parts = [*parts, part]
            room = room - size
    final = (one if one.is_fixed else replace(one, groups=tuple(c for c in cells if c <= one.members)) for one in parts)
    return replace(roster, parts=tuple(final), left_out=tuple(left_out))


def _whole_groups(tags: Mapping[str, str], hides: Callable[[Group], bool]) -> list[Group]:
    """Return the groups of which no member is missing. Members without a group form one if they are enough."""
    groups = list[Group]()
    new = frozenset(name for name, tag in tags.items() if not tag)
    for tag in sorted(set(tags.values()) - {""}):
        group = frozenset(name for name, own in tags.items() if own == tag)
        # Members that dropped out of the group's first sum before they had stored its tag are among the new ones.
        some = islice((one for size in range(len(new)) for one in combinations(sorted(new), size)), _MAX_GUESSES)
        if whole := next((found for one in chain(some, [new]) if tag_of(found := group.union(one)) == tag), None):
            groups = [*groups, whole]
            new = new - whole
    return [group for group in (*groups, new) if hides(group)]


def _cells_for(
    holders: Group, cells: Sequence[Group], hides: Callable[[Group], bool]
) -> tuple[list[Group], list[Group]]:
    """Return the cells that a further part may cover, and all cells after it has divided them."""
    covered = list[Group]()
    others = list[Group]()
    for cell in (*cells, holders.difference(*cells)):
        inside = cell & holders
        outside = cell - holders
        if hides(inside) and (not outside or hides(outside)):
            covered.append(inside)
            others += [outside] if outside else []
        elif cell in cells:
            others.append(cell)
    return covered, [*covered, *others]
