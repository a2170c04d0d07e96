"""Simulation throughput in clients per second, compared with Flower's simulation and apple/pfl-research."""
