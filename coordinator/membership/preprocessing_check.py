"""A check that all sites preprocess text and images identically, based on what workers send when they join.

The digests are kept in memory, so only clients that joined since this process started are compared. A mismatch causes
a warning, never a rejection. The reported settings are in the journal, and exports record them.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import islice

from raflora.common.reports.preprocessing import (
    CHANGED,
    CHAT_DEFAULT,
    PROMPT_FORMAT,
    UNREPORTED,
    Preprocessing,
    prevailing,
    settings_by_site,
)
from raflora.common.text.formatting import plain, some_and_count
from raflora.coordinator.federation.state import State

_MAX_KINDS = 8  # preprocessor kinds accepted per client; three exist
_MAX_CHARACTERS = 64  # per kind name or digest
_ADVICE = "every site needs the files that come with the base model's weights"


class PreprocessingDigests:
    """The digests that each client reported for its tokenizer, chat template or image processor."""

    def __init__(self) -> None:
        self._by_client: dict[str, Mapping[str, str]] = {}

    def note(self, client_id: str, told: Mapping[str, str]) -> None:
        """Record the digests that a client sent when it joined."""
        self._by_client[client_id] = {
            plain(kind, _MAX_CHARACTERS): digest[:_MAX_CHARACTERS]
            for kind, digest in islice(sorted(told.items()), _MAX_KINDS)
        }

    def warnings(self, members: Collection[str]) -> Iterator[str]:
        """Yield warnings for the operator about the members whose preprocessing differs from the majority's."""
        for kind, usual, by_client in self._kinds(members):
            odd = sorted(client for client, digest in by_client.items() if digest != usual)
            if odd:
                same = sorted(client for client, digest in by_client.items() if digest == usual)
                yield f"the {kind} of {some_and_count(odd)} differs from that of {some_and_count(same)}: {_ADVICE}"

    def warnings_to(self, client_id: str, members: Collection[str]) -> Iterator[str]:
        """Yield warnings for a client about the members that it differs from, unless it is in the majority."""
        for kind, usual, by_client in self._kinds(members):
            own = by_client.get(client_id)
            others = sorted(client for client, digest in by_client.items() if digest != own)
            count = Counter(by_client.values())
            if own is not None and others and (own != usual or count[own] * 2 <= len(by_client)):
                yield f"this site's {kind} differs from that of {some_and_count(list(others))}: {_ADVICE}"

    def _kinds(self, members: Collection[str]) -> Iterator[tuple[str, str, Mapping[str, str]]]:
        """Yield each kind with its most common digest (the earliest on a tie) and the digests of all members."""
        known = {client: digests for client, digests in self._by_client.items() if client in members}
        for kind in sorted({kind for digests in known.values() for kind in digests}):
            by_client = {client: digests[kind] for client, digests in known.items() if kind in digests}
            yield kind, Counter(by_client.values()).most_common(1)[0][0], by_client


def differing_settings(state: State, client_id: str = "") -> Iterator[str]:
    """Yield warnings about settings in which the active clients differ: for one client, or else for the operator."""
    reported = {c.client_id: c.profile.preprocessing for c in state.active_clients if c.profile.preprocessing}
    for setting, values in settings_by_site(reported):
        if client_id and client_id not in values:
            continue
        own = values[client_id] if client_id else Counter(values.values()).most_common(1)[0][0]
        same = (
            "this site" if client_id else some_and_count(sorted(name for name, value in values.items() if value == own))
        )
        others = some_and_count(sorted(name for name, value in values.items() if value != own))
        yield f"{setting} differs between {same} and {others}: an export records one value, so agree on it"


def trained_preprocessing(state: State, *, prefers_chat: bool = False) -> tuple[Preprocessing | None, tuple[str, ...]]:
    """Return the preprocessing of the most training examples, and the settings in which the training sites differ.

    `prefers_chat` is the federation's `model.prefer_chat`, which a client that reports nothing may ignore.
    """
    trainers = [client for client in state.clients.values() if not client.profile.evaluates_only]
    clients = [client for client in trainers if client.rounds_contributed] or trainers
    reported = {c.client_id: c.profile.preprocessing for c in clients if c.profile.preprocessing}
    weighted = [(reported[name], state.clients[name].profile.num_examples) for name in sorted(reported)]
    differs = [setting for setting, _ in settings_by_site(reported)]
    if len(reported) < len(clients) and (reported or prefers_chat):
        differs.append(UNREPORTED)
    if any(client.changed_preprocessing for client in clients):
        differs.append(CHANGED)
    if prefers_chat and {PROMPT_FORMAT, UNREPORTED, CHANGED}.intersection(differs):
        differs.append(CHAT_DEFAULT)
    return prevailing(weighted), tuple(differs)
