"""`raflora worker --join`: join a federation with a token and a data file."""
