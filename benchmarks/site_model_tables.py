"""The tables of site_models.py. Every baseline is chosen on validation records, and every site counts the same."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from statistics import fmean
from typing import Any

from benchmarks.common.report import print_table

CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ALONE = "Each site alone"
BASE = "Base model"
OWN = "raFLoRA, each site's model"

Row = Mapping[str, Any]
Sites = Mapping[str, Row]  # each site's figures


@dataclass(frozen=True)
class Setting:
    """The arms that ran on the same records."""

    arms: Mapping[str, Row]

    @property
    def default(self) -> Row:
        """The run of today's default. Empty if there is none."""
        return self.arms.get("default", {})

    @property
    def alone(self) -> Sites:
        """Each site's best optimizer and learning rate. Empty if none was run."""
        tried = self._of("alone")
        names = tried[0] if tried else ()
        return {name: min((each[name] for each in tried), key=lambda own: own["validation"]) for name in names}

    @property
    def models(self) -> dict[str, Sites]:
        """The compared models by title. Those that were not run are empty."""
        return {
            BASE: self.best("base"),
            ALONE: self.alone,
            OWN: self.default.get("sites", {}),
            "Pooled training": self.best("pooled"),
        }

    def best(self, kind: str) -> Sites:
        """Return the best arm of this kind, or nothing."""
        return min(self._of(kind), key=lambda sites: mean(sites, "validation"), default={})

    def _of(self, kind: str) -> list[Sites]:
        return [row["sites"] for arm, row in self.arms.items() if arm.startswith(kind)]


def settings_in(rows: Sequence[Row]) -> dict[tuple[str, str, int], Setting]:
    """Group the rows by model, source and number of records."""
    key_of = itemgetter("model", "source", "records")
    groups = groupby(sorted(rows, key=key_of), key_of)
    return {key: Setting({row["arm"]: row for row in group}) for key, group in groups}


def mean(sites: Sites, figure: str) -> float:
    """Return the mean over the sites."""
    return fmean(each[figure] for each in sites.values())


def global_adapter(sites: Sites) -> Sites:
    """Return a federated arm's figures before the local pass."""
    return {name: each["global"] for name, each in sites.items()}


def print_tables(rows: Sequence[Row]) -> None:
    """Print each setting's means, and each site's test loss over its loss alone."""
    figures = ("validation", "test", "others", "right", "others_right")
    for (model, source, records), setting in settings_in(rows).items():
        alone = setting.alone
        shown = {"alone, each site's best": alone} if alone else {}
        for arm, row in sorted(setting.arms.items()):
            shown[arm] = row["sites"]
            if "rounds" in row:
                shown[f"  global adapter of {arm}, {row['rounds']} rounds"] = global_adapter(row["sites"])
        table = []
        for title, sites in shown.items():
            ratios = [f"{sites[name]['test'] / each['test']:.2f}" for name, each in alone.items()]
            known = next(iter(sites.values()))
            cells = (f"{mean(sites, figure):.3f}" if figure in known else "-" for figure in figures)
            table.append([title, *cells, " ".join(ratios)])
        print_table((f"{model}, {source}, {records} records", *figures, "test over alone, largest site first"), table)
