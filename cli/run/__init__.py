"""Commands that run a coordinator or a worker."""
