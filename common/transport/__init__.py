"""gRPC channels, resumable transfers and connection errors."""
