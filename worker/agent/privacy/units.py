"""The unit of privacy in words: what a site's groups are, and what tells them apart."""

from dataclasses import dataclass
from hashlib import sha256

from raflora.common.reports.leakage import MIN_TEST_UNITS
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.readers.person_ids import names_persons

_GROUP_BY = {"dicom": "DICOM PatientID", "path": "patient folder or file name"}


@dataclass(frozen=True)
class PrivacyUnit:
    """What a privacy budget protects as a whole."""

    kind: str = "record"  # or "person", or "group" for a visit, a slide or the like
    group_by: str = ""  # a column's name, or where else the IDs come from; empty if unknown

    def __str__(self) -> str:
        """Return the words that follow "per"."""
        if self.kind == "group":
            return self.group_by or self.kind
        return f"{self.kind}, by {self.group_by}" if self.group_by else self.kind


def unit_in(config: WorkerConfig) -> PrivacyUnit:
    """Return the unit that these settings give the data."""
    data = config.data
    if not data.has_groups or config.trainer.script:
        return PrivacyUnit()
    is_person = data.groups_are_persons
    if is_person is None:
        is_person = data.group_by == "dicom" if data.group_column is None else names_persons(data.group_column)
    return PrivacyUnit("person" if is_person else "group", data.group_column or _GROUP_BY[str(data.group_by)])


def too_few_to_audit(num_tested: int, unit: PrivacyUnit) -> str:
    """Return the warning for a test split with fewer than MIN_TEST_UNITS units."""
    return (
        f"the test split has {num_tested} {unit.kind}{'s' * (num_tested != 1)}, and `raflora audit` needs "
        f"{MIN_TEST_UNITS} to rule out membership inference"
    )


def settings_digest(data: DataConfig) -> str:
    """Return a digest of the settings that decide who is in the test split."""
    data = data.as_stamped
    sources = ("holdout",) if data.test is None else ("train", "train_split", "test", "test_split", "subset")
    deciding = [(key, value) for key, value in data if key.endswith("_column") or key in ("group_by", *sources)]
    return sha256(repr(sorted(pair for pair in deciding if pair[1] is not None)).encode()).hexdigest()[:16]
