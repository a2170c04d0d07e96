"""Datasets, non-IID partitions and model preparation for simulations."""
