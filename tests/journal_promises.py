"""Contract tests that every journal implementation must pass."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from raflora.common.errors import JournalConflict
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.journal import PAGE_ENTRIES, Journal


def entry(sequence: int, body: str = "{}") -> Entry:
    return Entry(sequence, at=sequence / 10, kind="ClientJoined", body=body)


def entries(first: int, last: int) -> list[Entry]:
    return [entry(sequence) for sequence in range(first, last + 1)]


class JournalPromises:
    """The journal contract. Each implementation subclasses this and provides the `journal` fixture."""

    @pytest.fixture
    def journal(self) -> Journal | Iterator[Journal]:
        raise NotImplementedError

    def test_entries_come_back_in_order_and_unchanged(self, journal: Journal) -> None:
        written = [Entry(1, 0.1 + 0.2, "Opened", '{"name":"Zoë | 数"}'), Entry(2, 1e-300, "Closed", "{}")]
        journal.append("digits", written)
        assert list(journal.read("digits")) == written

    def test_a_reader_may_start_in_the_middle(self, journal: Journal) -> None:
        journal.append("digits", entries(1, 5))
        assert [found.sequence for found in journal.read("digits", after=3)] == [4, 5]
        assert list(journal.read("digits", after=5)) == []

    def test_an_empty_journal_is_an_empty_list(self, journal: Journal) -> None:
        journal.append("digits", [])
        assert list(journal.read("digits")) == []
        assert journal.latest_snapshot("digits") is None

    @pytest.mark.parametrize("sequence", [1, 2, 4])
    def test_only_the_very_next_entry_can_be_appended(self, journal: Journal, sequence: int) -> None:
        journal.append("digits", entries(1, 2))
        with pytest.raises(JournalConflict, match=f"digits: entry {sequence} "):
            journal.append("digits", [entry(sequence, body='"other"')])
        assert list(journal.read("digits")) == entries(1, 2)

    def test_all_entries_are_appended_or_none(self, journal: Journal) -> None:
        with pytest.raises(JournalConflict):
            journal.append("digits", [entry(1), entry(2), entry(2)])
        assert list(journal.read("digits")) == []

    def test_federations_do_not_see_each_other(self, journal: Journal) -> None:
        journal.append("digits", entries(1, 2))
        journal.append("letters", [entry(1, body='"letters"')])
        journal.save_snapshot("letters", 1, "{}")
        assert list(journal.read("digits")) == entries(1, 2)
        assert journal.latest_snapshot("digits") is None

    def test_a_journal_longer_than_a_page_is_read_to_its_end(self, journal: Journal) -> None:
        journal.append("digits", entries(1, 2 * PAGE_ENTRIES + 1))
        assert list(journal.read("digits")) == entries(1, 2 * PAGE_ENTRIES + 1)

    def test_a_reader_that_stops_halfway_does_not_block_writers(self, journal: Journal) -> None:
        journal.append("digits", entries(1, 3))
        reader = journal.read("digits")
        assert next(reader) == entry(1)
        journal.append("digits", [entry(4)])
        assert next(reader) == entry(2)

    def test_the_newest_snapshot_stays(self, journal: Journal) -> None:
        journal.append("digits", entries(1, 9))
        journal.save_snapshot("digits", 3, '"three"')
        journal.save_snapshot("digits", 9, '"nine"')
        journal.save_snapshot("digits", 5, '"late"')
        assert journal.latest_snapshot("digits") == (9, '"nine"')

    def test_exactly_one_of_many_threads_appends_the_same_sequence(self, journal: Journal) -> None:
        def try_to_append(thread: int) -> bool:
            try:
                journal.append("digits", [entry(1, body=str(thread))])
            except JournalConflict:
                return False
            return True

        with ThreadPoolExecutor(8) as threads:
            won = list(threads.map(try_to_append, range(8)))
        assert won.count(True) == 1
        assert [found.body for found in journal.read("digits")] == [str(won.index(True))]

    def test_closing_twice_is_harmless(self, journal: Journal) -> None:
        journal.close()
        journal.close()
