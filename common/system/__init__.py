"""Operating system services: durable files, processes and memory."""
