"""Training divided over the processes of one client."""
