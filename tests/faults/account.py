"""Accounts for the failpoints that test_kills.py never reaches: the test that kills at each, or why none does."""

from collections.abc import Mapping
from types import MappingProxyType

# Test -> the steps at which only that test kills.
KILLED_BY: Mapping[str, frozenset[str]] = MappingProxyType(
    {
        "tests/scenarios/test_kills_elsewhere.py::test_a_worker_killed_in_enrollment_ends_with_one_key": frozenset(
            {
                "identity.making_key",
                "identity.key_made",
                "identity.certificate_writing",
                "identity.certificate_written",
            }
        ),
        "tests/scenarios/test_kills_elsewhere.py::test_a_coordinator_killed_in_enrollment_admits_one_key": (
            frozenset({"token.used", "identity.answering"})
        ),
        "tests/scenarios/test_kills_elsewhere.py::test_a_killed_backup_is_never_treated_as_complete": frozenset(
            {"backup.copied", "backup.finishing"}
        ),
        "tests/scenarios/test_kills_elsewhere.py::test_a_killed_restore_left_nothing_or_everything": frozenset(
            {"backup.restored"}
        ),
        "tests/scenarios/test_kills_masked.py::test_a_kill_at_every_step_of_a_masked_round_changes_nothing": frozenset(
            {"step.stored", "step.recorded", "step.answering"}
        ),
        "tests/scenarios/test_two_coordinators.py::test_a_kill_at_every_step_of_a_takeover_changes_nothing": frozenset(
            {"seat.locked", "seat.taken", "room.linked", "seat.moved"}
        ),
        "tests/scenarios/test_kills_in_rounds.py::test_a_trainer_that_is_killed_every_few_steps_loses_nothing": (
            frozenset({"checkpoint.saved"})
        ),
        "tests/unit/test_journal_chain.py::test_a_migration_survives_being_killed_at_any_step": frozenset(
            {"schema.migrating", "schema.migrated"}
        ),
    }
)

# The steps that kills alone cannot reach, and where each is tested instead.
NEVER_KILLED: Mapping[str, str] = MappingProxyType(
    {
        "failure.answering": "no kill makes a worker fail its task; tests/integration/test_services.py",
        "leave.answering": "only SIGTERM makes a worker leave; tests/integration/test_worker_agent.py",
        "bytes.leaving": "a write-back hint for chunks larger than these files, within a part file whose other steps "
        "are killed; tests/unit/test_transfer.py makes it fail",
        "part.truncating": "needs a full disk or corrupt bytes; tests/unit/test_transfer.py",
        "part.truncated": "needs a full disk or corrupt bytes; tests/unit/test_transfer.py",
    }
)


def killed_elsewhere() -> frozenset[str]:
    """The steps that are killed in other tests than test_kills.py."""
    return frozenset().union(*KILLED_BY.values())


def owed_by(test: str) -> frozenset[str]:
    """Return the steps at which the named test must kill."""
    return frozenset().union(*(steps for name, steps in KILLED_BY.items() if name.endswith(f"::{test}")))
