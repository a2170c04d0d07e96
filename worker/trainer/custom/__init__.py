"""A site's own training code in the place of ours: `raflora.join` and `raflora.federate` (docs/python.md)."""
