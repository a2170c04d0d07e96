"""A site's steps in the secure sum of an evaluation, and the two files that let it go on after a restart."""

import json
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from raflora.common.reports.quantities import REQUESTED
from raflora.common.reports.sums import Sums
from raflora.common.reports.vectors import FIXED, OF_TEST_RECORDS, REFERENCE_PARTS
from raflora.common.secure_aggregation.messages import read_offer
from raflora.common.secure_aggregation.report_roster import MAX_PARTS, PART_NAME, RESAMPLED, ReportRoster, tag_of
from raflora.common.secure_aggregation.wide_sum import MAX_SUM
from raflora.common.system.durable import write_durably
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.secure_aggregation.record import RecordDamaged
from raflora.worker.agent.secure_aggregation.secrets import agree_on_sharers
from raflora.worker.agent.secure_aggregation.vector import masked_wide_words
from raflora.worker.migrate import fixed_parts_in

GROUPS = "sum-groups.json"  # the tag of this site's group, by manifest and fixed part
_MAX_EXAMPLES = "evaluation.max_examples"  # stored with the tags: it selected the records of the groups' first sum
_OF_SAMPLE = OF_TEST_RECORDS | REFERENCE_PARTS  # the fixed parts that depend on it
_VALUES = "report-sum.json"  # the offer and the values of the current sum, and the latest of each fixed part
_VECTOR = "masked-report"


class ReportParticipant(Participant):
    """This site's view of one step in the secure sum of an evaluation."""

    @property
    def report_name(self) -> str:
        """What the record of sums calls this adapter's results."""
        method = self.task.evaluation.method
        return f"{method if method in REQUESTED else 'evaluation'}/{self.task.adapter.digest}"

    def offer_report(self, values: Sums) -> bytes:
        """Store the values and return the offer. Raises PolicyRefused if they were already summed for this adapter."""
        tags = self._tags()
        names = sorted(filter(PART_NAME.fullmatch, values))[:MAX_PARTS]
        holdings = {name: (len(values[name]), tags.get(name, "") if name in FIXED else None) for name in names}
        plan = json.dumps(holdings, separators=(",", ":"))
        offer = replace(self, holdings=plan).offer(self.report_name, 1)
        fixed = {name: values[name] for name in FIXED.intersection(names) if tags.get(name) != RESAMPLED}
        stored = {"plan": self.plan + plan, "values": values, "fixed": self._fixed_parts() | fixed}
        write_durably(self.state_dir / _VALUES, json.dumps(stored).encode(), mode=0o600)
        return offer

    def summed_fixed_parts(self) -> Sums:
        """Return the latest values of the fixed parts that are in a group's sums, and can be in this one."""
        tags = self._tags()
        return {name: values for name, values in self._fixed_parts().items() if tags.get(name, RESAMPLED) != RESAMPLED}

    def report_vector(self) -> bytes:
        """Return the masked values. The groups that they are summed in are stored before they can be sent."""
        roster = self.roster
        stored = _read(self.state_dir / _VALUES)
        groups = _read(self.state_dir / GROUPS)
        assert isinstance(roster, ReportRoster), "not the sum of an evaluation"  # noqa: S101
        kept = agree_on_sharers(self._kept, roster, self._sealed)
        if stored.get("plan") != self._relayed_plan:
            raise PolicyRefused(
                f"secure aggregation in round {self.task.round}: the roster has another offer of this site"
            )
        tags = groups.setdefault(self.task.manifest_digest, {})
        most = MAX_SUM / len(roster.members)
        pieces = []
        for segment, part in enumerate(roster.parts):
            own = np.array(stored["values"][part.name]) if self.client_id in part.members else np.zeros(part.size)
            if part.is_fixed and self.client_id in part.members:
                tags[part.name] = tag_of(next(group for group in part.groups if self.client_id in group))
                tags |= {_MAX_EXAMPLES: self.task.evaluation.max_examples} if part.name in _OF_SAMPLE else {}
            # Only the loss of a diverged adapter is clipped, and it stays far above any other.
            pieces.append(masked_wide_words(own.clip(-most, most), kept, roster, frozenset(self._sealed), segment))
        write_durably(self.state_dir / GROUPS, json.dumps(groups).encode())
        (target := self.state_dir / _VECTOR).write_bytes(content := b"".join(pieces))
        self._fixed(kept, target)
        return content

    def _tags(self) -> dict[str, Any]:
        tags = dict(_read(self.state_dir / GROUPS).get(self.task.manifest_digest, {}))
        if tags.get(_MAX_EXAMPLES) != self.task.evaluation.max_examples:
            tags |= dict.fromkeys(tags.keys() & _OF_SAMPLE, RESAMPLED)
        return tags

    def _fixed_parts(self) -> dict[str, tuple[float, ...]]:
        latest = fixed_parts_in(_read(self.state_dir / _VALUES))
        return {name: tuple(values) for name, values in latest.items() if name in FIXED}

    @cached_property
    def _relayed_plan(self) -> str:
        return read_offer(next(m.keys for m in self.asked.members if m.client_id == self.client_id), "this site").plan


def check_is_in_no_group(state_dir: Path) -> None:
    """Raise PolicyRefused if results in the clear could be subtracted from sums that hide other sites."""
    if any(_read(state_dir / GROUPS).values()):
        raise PolicyRefused(
            "secure aggregation: this site's results are in secure sums, and sending them in the clear would help to "
            "reveal those of the other sites; unset policy.may_send_own_results and evaluator"
        )


def _read(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError) as error:
        raise RecordDamaged(f"{path}: cannot be read ({error}); restore it from a backup") from None
