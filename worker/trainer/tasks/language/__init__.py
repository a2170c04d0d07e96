"""Causal language modeling on prompts with responses, conversations and plain text."""
