"""Differential privacy for this site's records: privacy accounting, noise calibration and the privacy ledger."""
