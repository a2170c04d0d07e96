"""The history of finished rounds: chart data in memory, and each client's contributions in a database on disk.

The database file is anonymous and disappears with the process, so no federation data is left behind.
"""

import json
import sqlite3
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from raflora.cli.web.curves import curve_point, json_number, scores_in
from raflora.v1 import status_pb2 as pb

# Messages are stored serialized: a million of them can be written in 30 s, and few are ever read.
_TABLES = """
CREATE TABLE part (
    round INTEGER, client INTEGER,
    sent BLOB,      -- a Contribution; null: it only evaluated
    measured BLOB,  -- an EvaluationSummary; null: it only trained
    PRIMARY KEY (round, client)
) WITHOUT ROWID;
CREATE INDEX part_of_client ON part (client, round);
"""


@dataclass
class Total:
    """A client's totals over all rounds. Counting a round again has no effect."""

    number: int  # the client's index, in order of first appearance
    first_round: int = 0  # the first round with an update; 0 if the client sent none
    last_round: int = 0
    updates: int = 0
    bytes: int = 0
    last_evaluation: int = 0
    evaluations: int = 0
    measure: str = ""  # the name of the last evaluation's score
    score: float | None = None
    loss: float | None = None

    def count_update(self, number: int, size_bytes: int) -> None:
        """Count an update from round `number`, unless that round has already been counted."""
        if number > self.last_round:
            self.first_round = self.first_round or number
            self.last_round = number
            self.updates += 1
            self.bytes += size_bytes

    def count_evaluation(self, number: int, metrics: Mapping[str, float]) -> None:
        """Count an evaluation from round `number`, unless that round has already been counted."""
        if number > self.last_evaluation:
            self.last_evaluation = number
            self.evaluations += 1
            self.measure, self.score, self.loss = scores_in(metrics)


class History:
    """The finished rounds. They are added in order, and the latest is added again after its evaluation."""

    def __init__(self) -> None:
        self._points: dict[int, str] = {}  # JSON strings by round, in ascending order
        self._totals: dict[str, Total] = {}
        self._newest = _round_key(pb.RoundSummary())
        self.revision = 0  # incremented on every change
        # With an empty name, SQLite creates a private temporary file that disappears with the process.
        self._database = sqlite3.connect("", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self._database.close)  # in the thread that happens to collect this
        self._database.executescript(f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -1000; {_TABLES}")

    @property
    def newest(self) -> int:
        """The number of the latest stored round, or 0 if there is none."""
        return self._newest[0]

    def has(self, summary: pb.RoundSummary) -> bool:
        """Return whether this is the latest stored round and is up to date, including its evaluations."""
        return self._newest == _round_key(summary)

    def is_another_than(self, summary: pb.RoundSummary) -> bool:
        """Return whether the coordinator's history differs from this one, as after a restore or reinitialization."""
        number, digest, _ = self._newest
        return summary.round < number or (summary.round == number and summary.adapter_digest != digest)

    def add(self, summary: pb.RoundSummary) -> None:
        """Store a round, replacing an earlier version of it."""
        point = json.dumps(curve_point(summary), separators=(",", ":"))
        self._count(summary)
        self._points[summary.round] = point
        self._database.execute("BEGIN")
        self._database.executemany("INSERT OR REPLACE INTO part VALUES (?, ?, ?, ?)", self._parts_in(summary))
        self._database.execute("COMMIT")
        self._newest = _round_key(summary)
        self.revision += 1

    def points_after(self, number: int) -> str:
        """Return the chart data of all rounds after `number` as a JSON list."""
        return f"[{','.join(point for known, point in self._points.items() if known > number)}]"

    def parts_of_round(self, number: int) -> Iterator[dict[str, Any]]:
        """Return each client's contribution to a round, sorted by client ID."""
        rows = self._database.execute("SELECT * FROM part WHERE round = ?", (number,)).fetchall()
        names = list(self._totals)
        return (_contribution_json(*row) for row in sorted(rows, key=lambda row: names[row[1]]))

    def parts_of_client(self, client_id: str) -> Iterator[dict[str, Any]]:
        """Return a client's contributions, sorted by round."""
        total = self._totals.get(client_id)
        wanted = (total.number if total else -1,)
        rows = self._database.execute("SELECT * FROM part WHERE client = ? ORDER BY round", wanted).fetchall()
        return (_contribution_json(*row) for row in rows)

    def total_of(self, client_id: str) -> Total | None:
        """Return a client's totals, or None if it has not contributed."""
        return self._totals.get(client_id)

    def _count(self, summary: pb.RoundSummary) -> None:
        for sent in summary.contributions:
            self._total(sent.client_id).count_update(summary.round, sent.size_bytes)
        for measured in summary.evaluations:
            self._total(measured.client_id).count_evaluation(summary.round, measured.metrics)

    def _total(self, client_id: str) -> Total:
        return self._totals.setdefault(client_id, Total(len(self._totals)))

    def _parts_in(self, summary: pb.RoundSummary) -> Iterator[tuple[int, int, bytes | None, bytes | None]]:
        measured = {one.client_id: one.SerializeToString() for one in summary.evaluations}
        for sent in summary.contributions:
            client = self._totals[sent.client_id].number
            yield summary.round, client, sent.SerializeToString(), measured.pop(sent.client_id, None)
        for client_id, only in measured.items():
            yield summary.round, self._totals[client_id].number, None, only


def _round_key(summary: pb.RoundSummary) -> tuple[int, str, int]:
    """Return a key that distinguishes rounds, and a round before and after its evaluation."""
    return summary.round, summary.adapter_digest, len(summary.evaluations)


def _contribution_json(number: int, _: int, sent: bytes | None, measured: bytes | None) -> dict[str, Any]:
    update = pb.Contribution.FromString(sent or b"")
    evaluation = pb.EvaluationSummary.FromString(measured or b"")
    return {
        "id": update.client_id or evaluation.client_id,
        "round": number,
        "rank": update.lora_rank or evaluation.lora_rank,
        "examples": update.num_examples or evaluation.num_examples,
        "bytes": update.size_bytes,
        "train_loss": json_number(update.train_loss) if sent else None,
        "seconds": json_number(update.training_seconds) if sent else None,
        "digest": update.digest,
        "clipped": [update.clipped_part, json_number(update.clipped)] if update.clipped else None,
        "metrics": {name: json_number(value) for name, value in evaluation.metrics.items()},
    }
