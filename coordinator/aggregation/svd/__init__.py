"""The truncated SVD of a sum of many clients' updates, computed without forming the sum."""
