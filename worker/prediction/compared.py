"""The base model's and the adapter's answers to the same prompts, and their summary. This module imports no torch."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

TITLES = ("Base model", "Adapter")


@dataclass(frozen=True)
class ScoredAnswer:
    """One model's answer. The scores are None if the record has no reference."""

    text: str
    is_cut: bool  # at the limit of new tokens
    loss: float | None = None  # per token of the reference
    rouge_l: float | None = None

    @property
    def caption(self) -> str:
        """The scores in words, and whether the answer was cut."""
        scores = [] if self.loss is None else [f"loss {self.loss:.3f}", f"ROUGE-L {self.rouge_l:.3f}"]
        return ", ".join(scores + ["cut at the token limit"] * self.is_cut)


@dataclass(frozen=True)
class ComparedRecord:
    """Both answers to one prompt."""

    prompt: str
    reference: str | None
    num_tokens: int  # of the reference, with its stop token
    base: ScoredAnswer
    adapter: ScoredAnswer


@dataclass(frozen=True)
class ModelScores:
    """One model's results over all records."""

    num_cut: int
    loss: float | None  # a mean over tokens, as in the federation's evaluation
    rouge_l: float | None  # a mean over records


@dataclass(frozen=True)
class ComparisonSummary:
    """The results of both models."""

    num_prompts: int
    num_references: int
    num_changed: int
    base: ModelScores
    adapter: ModelScores

    @property
    def sentences(self) -> list[str]:
        """The summary in words."""
        base = self.base
        adapter = self.adapter
        lines = [f"The adapter changes {self.num_changed} of {self.num_prompts} answers."]
        if self.num_references:
            lines += [
                f"Reference answers: {self.num_references}.",
                f"Loss (lower is better): base model {base.loss:.3f}, adapter {adapter.loss:.3f}.",
                f"ROUGE-L (higher is better): base model {base.rouge_l:.3f}, adapter {adapter.rouge_l:.3f}.",
            ]
        else:
            lines.append("No reference answers were read, so there are no scores.")
        if base.num_cut or adapter.num_cut:
            lines.append(f"Answers cut at the token limit: base model {base.num_cut}, adapter {adapter.num_cut}.")
        return lines


def summary_of(records: Sequence[ComparedRecord]) -> ComparisonSummary:
    """Return the counts and the mean scores."""
    tokens = [each.num_tokens for each in records if each.reference is not None]
    return ComparisonSummary(
        num_prompts=len(records),
        num_references=len(tokens),
        num_changed=sum(each.base.text != each.adapter.text for each in records),
        base=_scores_of([each.base for each in records], tokens),
        adapter=_scores_of([each.adapter for each in records], tokens),
    )


def _scores_of(answers: Sequence[ScoredAnswer], tokens: Sequence[int]) -> ModelScores:
    num_cut = sum(each.is_cut for each in answers)
    if not tokens:
        return ModelScores(num_cut, None, None)
    loss = fmean([each.loss for each in answers if each.loss is not None], tokens)
    return ModelScores(num_cut, loss, fmean(each.rouge_l for each in answers if each.rouge_l is not None))
