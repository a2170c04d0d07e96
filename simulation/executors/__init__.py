"""One pool of trainers for all runs of an experiment: local processes, or the devices of a Ray cluster."""
