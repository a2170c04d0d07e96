"""Custom training scripts in place of the built-in trainer: `raflora.join` and `raflora.federate`.

See docs/how-to/python.md.
"""
