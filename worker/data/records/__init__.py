"""What one record holds: a conversation, an answer, a label, images or audio."""
