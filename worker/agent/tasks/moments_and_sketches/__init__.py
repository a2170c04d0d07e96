"""The task kinds that send input moments or a basis sketch, which a new federation uses only with recipe 4."""
