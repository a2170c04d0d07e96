"""The scores of generated answers, as pure functions of texts. Nothing here imports torch."""
