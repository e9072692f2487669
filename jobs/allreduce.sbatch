#!/bin/bash
# Time all-reduce algorithms over all nodes: sbatch allreduce.sbatch [arguments of hpcdl bench]
#SBATCH --job-name=hpcdl-allreduce
##SBATCH --account=NAME           # edit: who pays, where SLURM asks for it; it counts with one # only
##SBATCH --partition=NAME         # edit: where to run, if not in the usual partition
#SBATCH --nodes=4                 # nodes to ask for
#SBATCH --ntasks-per-node=2       # ranks on each
#SBATCH --cpus-per-task=1         # cores for each rank; 2 to have one for the overlap
##SBATCH --gpus-per-node=2        # edit: as many as ranks on each node, for --buffers device
#SBATCH --exclusive               # nobody else on the nodes, else the times are theirs too
#SBATCH --time=00:30:00           # the limit after which SLURM ends the job
#SBATCH --output=%x-%j.log        # its log, in the folder it was submitted from

RESULTS=${RESULTS:-results}       # the folder of what was measured
FORMAT=${FORMAT:-json}           # json, csv or table

# SLURM runs a copy of this file. env.sh lies beside the original, or in the folder HPCDL_JOBS.
this=$(scontrol show job "$SLURM_JOB_ID" | sed -n '/^ *Command=/{s/^ *Command=//;s/\.sbatch.*//;p;q}')
source "${HPCDL_JOBS:-$(dirname "$this")}/env.sh" || exit 1

mkdir -p "$RESULTS" || exit 1
output=$RESULTS/$SLURM_JOB_NAME-$SLURM_JOB_ID.$FORMAT
run_ranks -m hpcdl bench --format "$FORMAT" --output "$output" "$@" || exit
echo "The results are in $output."
