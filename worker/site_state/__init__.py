"""What the agent and the trainer both keep in a site's state folder. Nothing here imports torch."""
