"""Inference with an exported model, on records that are read and prepared as in training."""
