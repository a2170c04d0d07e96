"""A site's data before any model sees it: its sources, columns, records and splits. Nothing here imports torch."""
