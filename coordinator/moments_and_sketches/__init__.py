"""The coordinator's side of input moments and basis sketches, which a new federation uses only with recipe 4.

Each module has one importer. The merge by moments is in common/lora/moments.py, beside their format.
"""
