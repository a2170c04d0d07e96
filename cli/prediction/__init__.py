"""Predictions with an exported model: `raflora predict`, `raflora chat` and `raflora.load`."""
