"""Client sessions, rate limits, revocation and removal."""
