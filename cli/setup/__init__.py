"""Commands that create and describe a federation's settings."""
