#!/bin/bash
# Runs the coordinator for workers that are jobs on the same cluster (workers.sbatch). It needs no GPU and no torch.
#SBATCH --job-name=raflora-coordinator
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --mem=16G
#SBATCH --time=72:00:00
#SBATCH --signal=TERM@120
#SBATCH --output=%x-%j.log

set -euo pipefail
cd "${SLURM_SUBMIT_DIR:?submit it with sbatch}"
: "${FED:?export FED=FOLDER, a folder on the shared disk}"
node=$(hostname --fqdn)

# Both raflora commands are idempotent, so you can submit this job again.
umask 077
raflora init "$FED" --if-missing --federation cluster --name "$node" --no-secure-aggregation   # the workers are one organization
raflora site add workers --if-missing --workers 1000 --days 30 --folder "$FED" \
  --coordinator "$node:7070" --out "$FED/workers.token"

# Use a node-local disk: the journal's write-ahead log does not work on a network file system (see the README).
state=${STATE:-/var/tmp/raflora-$USER/$(basename "$FED")}
if [ -e "$FED/state/journal.sqlite" ]; then state=$FED/state; fi   # keep using an existing journal
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK   # srun does not inherit this value from the job
exec srun --ntasks=1 raflora coordinator --config federation.toml \
  --set "server.identity.folder=$FED/authority" \
  --set "server.identity.names=[\"$node\"]" \
  --set "state_dir=$state" \
  --set "export_dir=$FED/adapter"
