"""Names of what is measured, where a name says how to read the number."""

WHOLE_ANSWERS = "whole_answers"
"""Of a language model's answers, those of which every token is the likeliest: it would generate them to the letter."""
SHARES = frozenset(
    {"accuracy", "accuracy_norm", "exact_match", "token_accuracy", WHOLE_ANSWERS, "f1", "precision", "recall"}
)
"""Between 0 and 1: of all examples, tokens or entities."""
SCORES = ("accuracy", "exact_match", "f1")
"""How good an adapter is in one number: the first of them that was measured."""
LOSS = "eval_loss"
