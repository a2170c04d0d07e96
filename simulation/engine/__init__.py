"""One simulated run: its rounds, baselines and stored state."""
