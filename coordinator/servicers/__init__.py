"""The coordinator's gRPC servicers, which convert between messages and domain values, and their interceptors."""
