"""The conversations that a chat model's base model writes for replay. conversations.py trains on them."""
