"""Text decoding and formatting."""
