#!/bin/bash
# Runs a command in the image ours.sif beside this file, with the cluster's SLURM client: ./in_image.sh monarch-titan ...
# The image sees the working folder and your home. APPTAINER_BIND names further folders.
set -eu
settings=$(scontrol show config)
plugins=$(awk '$1 == "PluginDir" { print $3 }' <<< "$settings")
configuration=$(awk '$1 == "SLURM_CONF" { print $3 }' <<< "$settings")
client=$(command -v sbatch scancel scontrol sinfo squeue srun)

binds=()
for path in $client "$plugins" "${configuration%/*}" /run/munge /etc/passwd /etc/group; do
    [[ -e $path ]] && binds+=(--bind "$path")
done
for library in $(ldd $client "$plugins"/auth_*.so | awk '/lib(slurm|munge).* => \// { print $3 }' | sort -u); do
    binds+=(--bind "$library:/.singularity.d/libs/${library##*/}")
done

# The replicas' jobs inherit the controller's variables. They need srun and apptainer on its PATH, and must not bind
# these paths twice.
APPTAINERENV_APPEND_PATH=$PATH exec apptainer exec "${binds[@]}" "$(dirname "$0")/ours.sif" \
    env APPTAINER_BIND="${APPTAINER_BIND:-}" SINGULARITY_BIND="${APPTAINER_BIND:-}" "$@"
