"""The choice of a table's columns and its checks, shared by `raflora worker --join` and every [data] section."""
