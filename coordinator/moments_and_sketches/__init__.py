"""The coordinator's side of input moments and basis sketches, which a new federation uses only with recipe 4.

The merge by moments is in common/moments_and_sketches/moments.py, beside their format.
"""
