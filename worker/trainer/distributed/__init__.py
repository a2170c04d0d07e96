"""Multi-GPU training: one client's work distributed over a process group."""
