"""Predictions with an exported model: `raflora predict` and `raflora.load`."""
