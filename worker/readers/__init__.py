"""Readers that turn CSV, JSON, Parquet and CoNLL files into rows. They depend on neither torch nor the settings."""
