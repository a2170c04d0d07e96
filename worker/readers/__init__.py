"""Readers that turn CSV, JSON, Parquet, Excel and CoNLL files into rows, without torch or the settings."""
