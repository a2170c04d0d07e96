"""`raflora status`, `rounds`, `clients` and `health`: monitoring of a running federation."""
