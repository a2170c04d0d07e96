"""`raflora export` and `raflora evaluate`: export and benchmark a trained adapter."""
