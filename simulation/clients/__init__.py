"""Local training and evaluation of simulated clients."""
