"""Decisions about a site's GPU and its memory. Nothing here imports torch."""
