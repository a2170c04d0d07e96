"""Federated learning simulation: `raflora simulate`, its experiments and reports, and the demo's digits dataset."""
