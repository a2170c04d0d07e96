"""Parallel execution of an experiment's runs, in local processes or on the devices of a Ray cluster."""
