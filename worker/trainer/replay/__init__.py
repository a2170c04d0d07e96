"""The conversations that a chat model's base model writes for replay. replay_term.py trains on them."""
