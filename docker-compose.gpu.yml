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
# The default torch build needs an RTX 20 or newer GPU, and driver 580 or newer. For an older one, set:
#   RAFLORA_TORCH=torch==2.14.1 RAFLORA_TORCH_INDEX=https://download.pytorch.org/whl/cu126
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
