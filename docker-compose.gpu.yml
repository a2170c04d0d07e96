# Runs the workers on this machine's GPUs (needs the NVIDIA Container Toolkit):
#
#   docker compose -f docker-compose.yml -f docker-compose.gpu.yml up --build
#
# Docker gives all containers of a service the same devices, so all workers share the first GPU and each loads its own
# copy of the model. To use more GPUs, write an override file with one service per GPU and no replicas of `worker`:
#
#   services:
#     worker:
#       deploy: {replicas: 0}
#     worker-gpu1:
#       extends: {file: docker-compose.yml, service: worker}
#       environment: {RAFLORA__MODEL__DEVICE: cuda}
#       deploy: {replicas: 1, resources: {reservations: {devices: [{driver: nvidia, device_ids: ["1"], capabilities: [gpu]}]}}}
#
# The default torch build works with current drivers. For a different build, set RAFLORA_TORCH (for example
# torch==2.13.0+cu126) and RAFLORA_TORCH_INDEX (the wheel index URL that PyTorch's install page gives for that build).
version: "3.8"

services:
  worker:
    environment:
      RAFLORA__MODEL__DEVICE: cuda # fail if there is no GPU, instead of falling back to the CPU
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              device_ids: ["0"]
              capabilities: [gpu]
