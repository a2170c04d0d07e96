"""The conversations that a chat model's base model writes for replay. replay_step.py trains on them."""
