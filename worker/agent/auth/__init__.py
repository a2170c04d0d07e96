"""The worker's certificates: enrollment, storage and renewal."""
