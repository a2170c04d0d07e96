"""`raflora doctor`: readiness checks for a machine, a site and a federation."""
