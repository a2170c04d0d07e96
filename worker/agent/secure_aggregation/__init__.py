"""The site's side of secure aggregation: the coordinator can compute the sum but never sees an individual update."""
