"""The coordinator: rank profiles, rounds and aggregation. This package does not import torch."""
