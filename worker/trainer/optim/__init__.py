"""The recipe's local optimization: Muon, drift correction and logit adjustment."""
