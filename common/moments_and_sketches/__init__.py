"""Input moments and basis sketches, which a new federation uses only with recipe 4: their formats and their algebra.

Each process keeps its side in a `moments_and_sketches` of its own. `tests/architecture.py` lists who imports these.
"""
