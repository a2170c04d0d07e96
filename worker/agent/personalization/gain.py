"""A site's gain over local-only training, and its table."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from raflora.common.reports.answer_scores import EXACT_MATCH, ROUGE_L
from raflora.common.reports.knowledge import Knowledge
from raflora.common.reports.retention import WARNING, Retention, count_text
from raflora.worker.agent.personalization.data_digest import DataDigests, differs
from raflora.worker.agent.personalization.messages import metric_name
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import Personalization

BASE = "base"
TITLES: Mapping[str, str] = {
    BASE: "Base model",
    Kept.ALONE: "Local-only adapter",
    Kept.TOGETHER: "Global adapter",
    Kept.HOME: "Personalized adapter",
}
_SCORES = ("alone", "together", "home", "give_or_take")


@dataclass(frozen=True)
class ModelScore:
    """One model's results on the site's test records."""

    model: str  # a key of TITLES
    score: float
    loss: float


@dataclass(frozen=True)
class Gain:
    """A site's gain: each candidate adapter's mean score on the site's test records."""

    sentence: str
    kept: Kept
    num_records: int = 0  # 0 if there are no scores; `sentence` then gives the reason
    alone: float = 0.0
    together: float = 0.0
    home: float = 0.0
    give_or_take: float = 0.0  # 95% confidence half-width of the difference between federated and local-only
    records: str = ""  # the test split, as `held_out` describes it
    personalization: Personalization = Personalization.FINE_TUNING  # how the adapter behind `home` was made
    metric: str = ""  # the name of the scores; empty if a custom script defines them, or if there are none
    lacking_classes: tuple[str, ...] = ()  # the classes or entity types that the training records lack
    is_deferred: bool = False  # nobody has asked for the local-only baseline yet
    train_digest: str = ""  # as in DataDigests
    test_digest: str = ""
    # These are set after a language model's local pass.
    models: tuple[ModelScore, ...] = ()
    constant_answer: float | None = None  # the score of the best one
    loss_give_or_take: float | None = None  # like `give_or_take`
    max_seconds: float = 0.0  # the time limit under which it was made; 0: none
    retention: Retention | None = None  # of a chat model that the site keeps
    knowledge: Knowledge | None = None  # of that model, if the site has facts or questions

    def as_json(self) -> dict[str, Any]:
        """Return the fields, with null for scores that were not measured."""
        return asdict(self) | ({} if self.num_records else dict.fromkeys(_SCORES))

    def is_of_other_content(self, digests: DataDigests) -> bool:
        """Return whether the data files are known to differ from those behind this result."""
        return differs(self.train_digest, digests.train) or differs(self.test_digest, digests.test)


def table_lines(gain: Gain) -> list[str]:
    """Return the tables of the models and of what the site's model keeps, as far as there are any."""
    return [*_model_lines(gain), *_retention_lines(gain.retention)]


def retention_warning(gain: Gain) -> list[str]:
    """Return the warning if the site's model has a clear loss."""
    return [WARNING] if gain.retention and gain.retention.has_clear_loss else []


def _retention_lines(retention: Retention | None) -> list[str]:
    if retention is None:
        return []
    rows = [("Built-in questions (model-written, no safety test)", "base model right", "your model keeps")]
    rows += [(skill.capitalize(), str(base), count_text(kept, of=base)) for skill, base, kept in retention.by_skill]
    return [f"{title:<34}{base:>18}{kept:>18}" for title, base, kept in rows]


def _model_lines(gain: Gain) -> list[str]:
    if not gain.models:
        return []
    rows = [("Model", score_title(gain.metric), "loss", "")]
    if gain.constant_answer is not None:
        rows.append(("Best constant answer", score_text(gain.metric, gain.constant_answer), "-", ""))
    for each in gain.models:
        mark = "<- your model" if each.model == gain.kept else ""
        rows.append((TITLES[each.model], score_text(gain.metric, each.score), f"{each.loss:.3f}", mark))
    return [f"{title:<22}{score:>24}{loss:>9}  {mark}".rstrip() for title, score, loss, mark in rows]


def score_title(metric: str) -> str:
    """Return what a language model's score measures."""
    return {EXACT_MATCH: "wholly right answers", ROUGE_L: "word overlap (ROUGE-L)"}.get(metric, metric_name(metric))


def score_text(metric: str, value: float) -> str:
    """Format a score. Word overlap is no share of right answers, so it is no percentage."""
    return f"{value:.3f}" if metric == ROUGE_L else f"{100 * value:.1f} %"


def result_table(gain: Gain) -> list[str]:
    """Return the models' scores and what the site's model keeps, as far as they were measured."""
    if gain.models or not gain.num_records:
        return table_lines(gain)
    scores = {Kept.ALONE: gain.alone, Kept.TOGETHER: gain.together, Kept.HOME: gain.home}
    rows = [
        (TITLES[model], score_text(gain.metric, score), "<- your model" * (model == gain.kept))
        for model, score in scores.items()
    ]
    return [*aligned([("Model", score_title(gain.metric) or "score", ""), *rows]), *table_lines(gain)]


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Lay out a plain table, with the first column on the left and the others on the right."""
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        "  ".join([title.ljust(first), *map(str.rjust, cells, widths, strict=True)]).rstrip() for title, *cells in rows
    ]
