"""Names of the evaluation metrics that need a specific interpretation."""

from raflora.common.tasks import TASKS

TOKEN_ACCURACY = "token_accuracy"  # noqa: S105
WHOLE_ANSWERS = "whole_answers"
"""The fraction of a language model's answers in which every token is the most likely one (an exact greedy match)."""
SHARES = frozenset(
    {"accuracy", "accuracy_norm", "exact_match", TOKEN_ACCURACY, WHOLE_ANSWERS, "f1", "precision", "recall"}
    | {"win_rate"}
)
"""Metrics that are a fraction (0 to 1) of all examples, tokens or entities."""
SCORES = (
    "accuracy",
    "rouge_l",
    "wer",
    "exact_match",
    "f1",
    "r2",
    "preference_accuracy",
    "win_rate",
    "balanced_accuracy",
)
"""Candidates for an adapter's overall score. The first one that was measured is used."""
POOLED = frozenset({"balanced_accuracy", "macro_f1", "auroc", "pr_auc", "calibration_error"})
"""Metrics that the coordinator computes from the sites' class counts."""
CUSTOM_SCORE = "custom_score"
"""The name of the per-record scores that a custom script defines."""
GAIN_METRICS = (
    SHARES | {"balanced_accuracy", "macro_f1", "micro_f1", CUSTOM_SCORE} | {spec.score for spec in TASKS.values()}
)
"""Metrics in which a site can report its gain."""
FURTHER_GAIN_FIGURES = ("base", "base_loss", "alone_loss", "together_loss", "home_loss", "loss_give_or_take")
"""What a language model's site reports beside its gain."""
LOSS = "eval_loss"
# Reported with a noised score: the ends of its 95 % interval, and what chance gives.
LOW = "score_low"
HIGH = "score_high"
CHANCE = "score_by_chance"
BASELINES = {name: f"{name}_baseline" for name in ("exact_match", "rouge_l")}
"""By metric of generated answers: the name under which an evaluation reports the score of a constant answer."""
FREE_TEXTS = "free_texts"
"""1 if word overlap suits the references of a site's sequence-to-sequence task, and 0 if exact match does."""
OF_REFERENCES = frozenset({*BASELINES.values(), FREE_TEXTS})
"""Metrics that describe a site's references, including those of its training records."""
