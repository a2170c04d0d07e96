"""The site's safeguards: policy checks, validation of coordinator messages, and the egress log."""
