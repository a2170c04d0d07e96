"""Blobs in an S3 object store, with a local cache and presigned URLs."""
