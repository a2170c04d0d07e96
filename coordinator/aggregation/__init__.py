"""Aggregation of trained factors into the next global adapter, and reports on its rank spectrum."""
