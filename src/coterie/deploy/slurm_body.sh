
set -u
job=${SLURM_JOB_ID:?expected a job of Slurm, found none; submit this script with sbatch}
# Set COTERIE_HOST to the address of this node in another network, such as InfiniBand.
host=${COTERIE_HOST:-$(scontrol show node "$SLURMD_NODENAME" | sed -n 's/.*NodeAddr=\([^ ]*\).*/\1/p')}
port=${COTERIE_PORT:-$((20000 + job % 10000))}
cd "$code" || exit 2

# Runs in each task, on a GPU of its own. An agent that dies is started again, unless it was refused.
agent() {
  IFS=, read -ra gpus <<<"${CUDA_VISIBLE_DEVICES:-}"
  if ((${#gpus[@]} > 1)); then
    export CUDA_VISIBLE_DEVICES=${gpus[SLURM_LOCALID % ${#gpus[@]}]}
  fi
  for _ in 1 2 3 4; do
    "$@" --name "$SLURMD_NODENAME-$SLURM_LOCALID"
    status=$?
    if ((status == 0 || status == 2 || status == 143)); then break; fi
  done
  return "$status"
}

"$python" -m coterie.cli up "$folder/job.yaml" --listen "${COTERIE_HOST:-0.0.0.0}:$port" \
  --keys "$folder/keys" --runs "$runs" --continue &
coordinator=$!

stopped_by=
stop() {
  if [[ -z $stopped_by ]]; then # a second signal would break off the last checkpoint
    stopped_by=$1
    kill -TERM "$coordinator" 2>/dev/null
  fi
}
trap 'stop time-limit' USR1
trap 'stop slurm' TERM

# Neither a lost node nor a failed task ends the other agents.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --label --cpus-per-task="$SLURM_CPUS_PER_TASK" \
  bash -c "$(declare -f agent); agent \"\$@\"" agent \
  "$python" -m coterie.cli join "$host:$port" --key "$folder/keys/join.key" --root "$code" \
  --threads "$SLURM_CPUS_PER_TASK" --allow '*' --wait &
agents=$!

# Without agents the coordinator has a minute to finish; it would hold the nodes for nothing.
alone_s=0
while kill -0 "$coordinator" 2>/dev/null; do
  if ! kill -0 "$agents" 2>/dev/null && ((++alone_s == 60)); then
    echo "expected agents, found that all have ended; their lines above say why" >&2
    stop no-agents
  fi
  sleep 1
done
wait "$coordinator"
status=$?
kill -TERM "$agents" 2>/dev/null
wait "$agents"

if [[ $stopped_by == time-limit ]] && ((status == 130)); then # saved, with more to do
  scontrol requeue "$job"
else
  exit "$status"
fi
