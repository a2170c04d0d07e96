"""Tables from files: one way from the bytes of csv, JSON and parquet to rows, without torch and without settings."""
