"""GPU time-sharing: several workers use one device, one task at a time and in a fair order."""
