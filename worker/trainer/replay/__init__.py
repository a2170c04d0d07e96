"""Replay: a chat model also trains on conversations that its base model wrote, so that it forgets less."""
