"""This site's part in masked sums: the coordinator gets what it needs for the sum, and never an update."""
