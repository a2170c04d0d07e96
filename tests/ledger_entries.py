"""The entries of a site's privacy ledger that tests compare."""

from pathlib import Path

from raflora.worker.agent.privacy.ledger import LedgerEntry, entries_in


def trainings_in(state_dir: Path) -> tuple[LedgerEntry, ...]:
    """Return the entries of `entries_in` without the noised counts."""
    return tuple(each for each in entries_in(state_dir) if not each.is_count)
