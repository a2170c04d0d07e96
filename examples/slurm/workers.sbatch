#!/bin/bash
# Runs eight workers of one federation as a job array. Worker N trains on the shard train-N.jsonl.
#SBATCH --job-name=raflora-workers
#SBATCH --array=0-7
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --gpus=2
#SBATCH --cpus-per-task=16
#SBATCH --mem=100G
#SBATCH --time=24:00:00
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --output=%x-%A-%a.log

set -euo pipefail
cd "${SLURM_SUBMIT_DIR:?submit it with sbatch}"
: "${FED:?export FED=FOLDER, the folder of coordinator.sbatch}"
: "${SHARDS:=$FED/shards}"
number=${SLURM_ARRAY_TASK_ID:?submit it with sbatch, as an array}

# The worker waits for the coordinator by itself, but the token file must exist before the worker starts.
for _ in $(seq 120); do
  [[ -s "$FED/workers.token" ]] && break
  sleep 5
done

mkdir -p "$FED/workers"
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
# The name and the state folder depend on the array index, so a requeued job resumes as the same client.
exec srun --ntasks=1 raflora worker --config array-worker.toml \
  --set "name=gpu-$number" \
  --set "state_dir=$FED/workers/$number" \
  --set "coordinator.join_token_file=$FED/workers.token" \
  --set "data.train=$SHARDS/train-$number.jsonl"
