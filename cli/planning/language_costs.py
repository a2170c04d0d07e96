"""What a privacy budget has cost a language model, from docs/results/private-language.jsonl."""

import json
from dataclasses import dataclass
from math import log
from pathlib import Path

TABLE = "results/private-language.jsonl"  # relative to the manual's folder


@dataclass(frozen=True)
class MeasuredAnswers:
    """The shares of wholly right answers after training on so many records, each of another person."""

    model: str
    records: int
    epsilon: float
    own_noise: float
    shared_noise: float
    without_budget: float
    records_without_budget: int

    @property
    def sentence(self) -> str:
        """The measurement in words."""
        size = "" if self.records_without_budget == self.records else f" from {self.records_without_budget:,} records"
        return (
            f"With epsilon {self.epsilon:g} and {self.records:,} customer requests at six sites, {self.model} gets "
            f"about {100 * self.own_noise:.0f} % of its answers wholly right, or {100 * self.shared_noise:.0f} % with "
            f"shared noise. Without a budget, it gets {100 * self.without_budget:.0f} %{size}."
        )


def nearest_measurement(table: Path, persons: int, epsilon: float) -> MeasuredAnswers:
    """Return the measurement with the most similar signal, which grows with the persons and with epsilon."""
    rows = [json.loads(line) for line in table.read_text(encoding="utf-8").splitlines()]
    by_arm = {(row["records"], row["arm"].split()[0]): row for row in rows}
    private = [row for (_, arm), row in by_arm.items() if arm == "own-noise"]
    own = min(private, key=lambda row: abs(log(row["records"] * row["epsilon"] / (persons * epsilon))))
    records = own["records"]
    plain = min((row for row in rows if row["arm"] == "default"), key=lambda row: abs(row["records"] - records))
    return MeasuredAnswers(
        model=own["model"],
        records=records,
        epsilon=own["epsilon"],
        own_noise=own["right"],
        shared_noise=by_arm[records, "shared-noise"]["right"],
        without_budget=plain["right"],
        records_without_budget=plain["records"],
    )
