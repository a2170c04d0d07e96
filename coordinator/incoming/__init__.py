"""The processing of incoming uploads: limits, inspection and acceptance."""
