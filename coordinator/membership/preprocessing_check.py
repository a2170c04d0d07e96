"""Whether all sites make the same numbers of the same text or picture: workers say so by digests when they join.

Volatile: it compares who has joined since this process started. Nobody is refused for it.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import islice

from raflora.common.text.formatting import plain

_MOST_KINDS = 8  # of one client; there are three
_MOST_CHARACTERS = 64  # of a kind or a digest
_SHOWN = 3  # names in a sentence
_ADVICE = "every site needs the files that lie beside the base model's weights"


class Readings:
    """What each client's tokenizer, chat template or image processor does, by the digests that it told."""

    def __init__(self) -> None:
        self._by_client: dict[str, Mapping[str, str]] = {}

    def note(self, client_id: str, told: Mapping[str, str]) -> None:
        """What a client said when it joined."""
        self._by_client[client_id] = {
            plain(kind, _MOST_CHARACTERS): digest[:_MOST_CHARACTERS]
            for kind, digest in islice(sorted(told.items()), _MOST_KINDS)
        }

    def warnings(self, members: Collection[str]) -> Iterator[str]:
        """For the operator: the clients, of these, that differ from most others."""
        for kind, usual, by_client in self._kinds(members):
            odd = sorted(client for client, digest in by_client.items() if digest != usual)
            if odd:
                same = sorted(client for client, digest in by_client.items() if digest == usual)
                yield f"the {kind} of {_names(odd)} does something else than that of {_names(same)}: {_ADVICE}"

    def warnings_to(self, client_id: str, members: Collection[str]) -> Iterator[str]:
        """For a client: whom of these it differs from, unless it is they who differ from most."""
        for kind, usual, by_client in self._kinds(members):
            own = by_client.get(client_id)
            others = sorted(client for client, digest in by_client.items() if digest != own)
            count = Counter(by_client.values())
            if own is not None and others and (own != usual or count[own] * 2 <= len(by_client)):
                yield f"this site's {kind} does something else than that of {_names(others)}: {_ADVICE}"

    def _kinds(self, members: Collection[str]) -> Iterator[tuple[str, str, Mapping[str, str]]]:
        """Each kind with its most frequent digest, that of who joined first among equals, and all digests."""
        known = {client: told for client, told in self._by_client.items() if client in members}
        for kind in sorted({kind for told in known.values() for kind in told}):
            by_client = {client: told[kind] for client, told in known.items() if kind in told}
            yield kind, Counter(by_client.values()).most_common(1)[0][0], by_client


def _names(clients: Collection[str]) -> str:
    more = len(clients) - _SHOWN
    return ", ".join(list(clients)[:_SHOWN]) + (f" and {more} more" if more > 0 else "")
