#!/bin/bash
# Runs one worker with four GPUs on one node. The worker starts its own processes ([launch] in worker.toml),
# so Slurm starts only one task.
#SBATCH --job-name=raflora-worker
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --gpus=4
#SBATCH --cpus-per-task=32
#SBATCH --mem=200G
#SBATCH --time=24:00:00
#SBATCH --signal=TERM@120
#SBATCH --output=%x-%j.log

set -euo pipefail
cd "${SLURM_SUBMIT_DIR:?submit it with sbatch}"

export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
# Run as a job step, because --signal is sent to steps. The worker can then shut down cleanly before the time limit.
exec srun --ntasks=1 raflora worker --config worker.toml
