"""`raflora plan` and `raflora probe`: estimate a federation's cost and find the ranks that fit, before it starts."""
