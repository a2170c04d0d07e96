"""The local-only baseline: the best that a site could train without the federation."""
