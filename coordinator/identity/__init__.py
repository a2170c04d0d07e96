"""Authentication and authorization: the certificate authority (CA), the registry of sites and people, and roles."""
