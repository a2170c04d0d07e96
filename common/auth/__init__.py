"""Certificates, identities and join tokens."""
