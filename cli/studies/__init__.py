"""`raflora simulate` and `raflora compare`: the commands that run experiments and report their results."""
