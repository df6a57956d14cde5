
set -u
job=${SLURM_JOB_ID:?This script must run as a Slurm job. Submit it with sbatch.}
# Slurm keeps a copy of this script, but not of the job file.
if newest=$(grep -s ^job_digest= "$folder/train.sbatch") && [[ $newest != *="$job_digest" ]]; then
  echo "A later deployment has replaced this job in $folder. Give each job its own --out." >&2
  exit 2
fi
runs+=${SLURM_ARRAY_TASK_ID:+/task-$SLURM_ARRAY_TASK_ID}
export PATH=$PATH${srun_path:+:${srun_path%/*}} # sbatch --export may leave out the user's PATH.
# To use another network, such as InfiniBand, set COTERIE_HOST to this node's address in it.
host=${COTERIE_HOST:-$(scontrol show node "$SLURMD_NODENAME" | sed -n 's/.*NodeAddr=\([^ ]*\).*/\1/p')}
port=${COTERIE_PORT:-$((20000 + job % 10000))}
first_node=${SLURMD_NODENAME:-}
cd "$working_folder" || exit 2
export PYTHONHASHSEED=${PYTHONHASHSEED:-0} # A set of labels then has one order on all agents.

# With --no-kill, a job keeps its other nodes even if the one that runs this script has failed.
# shellcheck disable=SC2317  # srun calls it
requeue_after_loss_of() {
  while sleep 30; do
    # The port is tried first, so that a healthy job puts no load on Slurm's controller.
    if timeout 10 bash -c ": </dev/tcp/$host/$port"; then continue; fi
    if found=$(squeue --noheader --jobs="$job" --nodelist="$1") && [[ -z $found ]]; then
      if scontrol show job "$job" | grep -q ' Requeue=0'; then
        scancel "$job"
      else
        scontrol requeue "$job"
      fi
    fi
  done
}

# Each task runs one agent on its own GPU. An agent that crashes is restarted, unless it was refused.
# shellcheck disable=SC2317  # srun calls it
agent() {
  IFS=, read -ra gpus <<<"${CUDA_VISIBLE_DEVICES:-}"
  if ((${#gpus[@]} > 1)); then
    export CUDA_VISIBLE_DEVICES=${gpus[SLURM_LOCALID % ${#gpus[@]}]}
  fi
  if [[ $device ]]; then # An agent that cannot use its GPU must fail, and not train on the CPU.
    export COTERIE_DEVICE=${COTERIE_DEVICE:-$device}
  fi
  if [[ $SLURMD_NODENAME != "$first_node" && $SLURM_LOCALID == 0 ]]; then
    requeue_after_loss_of "$first_node" &>/dev/null &
    watcher=$!
    trap 'kill "$watcher"' EXIT
  fi
  agent_name=$SLURMD_NODENAME-$SLURM_LOCALID
  # Lightning, Accelerate and many scripts would take these for their own rank and world size.
  unset SLURM_{PROCID,LOCALID,NODEID,GTIDS,NPROCS,NTASKS,NTASKS_PER_NODE} "${!PMI_@}" "${!PMIX_@}"
  # Forward SIGTERM and wait: Slurm may signal only this shell, and kills the agent once it exits.
  trap 'kill -TERM "$!" 2>/dev/null; while kill -0 "$!" 2>/dev/null; do wait "$!"; done; exit 143' TERM
  for _ in 1 2 3 4; do
    "$@" --name "$agent_name" &
    wait "$!"
    status=$?
    if ((status == 0 || status == 2 || status == 143)); then break; fi
  done
  return "$status"
}

"$python" -P -m coterie.cli up "$folder/job.yaml" --listen "${COTERIE_HOST:-0.0.0.0}:$port" \
  --keys "$folder/keys" --runs "$runs" --continue &
coordinator=$!

stopped_by=
stop() {
  stopped_by=$1
  kill -TERM "$coordinator" 2>/dev/null
}
trap 'stop "${stopped_by:-time-limit}"' USR1
trap 'stop slurm' TERM # Slurm ends the job, and decides itself whether to requeue it.

# A job that is submitted from another job inherits these, and srun would fail on them.
unset SLURM_MEM_PER_{CPU,GPU,NODE} "${!SLURM_CPU_BIND@}"
definitions="$(declare -p job host port first_node device; declare -f requeue_after_loss_of agent)"
# Neither a lost node nor a failed task ends the other agents.
srun --export=ALL --no-kill --kill-on-bad-exit=0 --wait=0 --label \
  --cpus-per-task="$SLURM_CPUS_PER_TASK" bash -c "$definitions; agent \"\$@\"" agent \
  "$python" -P -m coterie.cli join "$host:$port" --key "$folder/keys/join.key" --root "$code" \
  --threads "$SLURM_CPUS_PER_TASK" --allow '*' --wait ${memory_bytes:+"--memory=$memory_bytes"} &
agents=$!

# Once all agents have exited, the coordinator gets a minute to finish, so that no nodes sit idle.
alone_s=0
while kill -0 "$coordinator" 2>/dev/null; do
  if [[ -z $stopped_by ]] && ! kill -0 "$agents" 2>/dev/null; then
    wait "$agents"
    if (($? == 143)); then # At the start of a preemption's grace time, only tasks get SIGTERM.
      stop preemption
    elif ((++alone_s == 60)); then
      echo "All agents have ended. Their output above gives the reason." >&2
      stop no-agents
    fi
  fi
  sleep 1
done
wait "$coordinator"
status=$?
kill -TERM "$agents" 2>/dev/null
wait "$agents"

# Slurm does not requeue a job that ends by itself. A cancelled job must stay cancelled.
if [[ $stopped_by == time-limit || $stopped_by == preemption ]] && ((status == 130 || status == 143)); then
  if ! scontrol show job "$job" | grep -qE 'JobState=(CANCELLED|COMPLETING)'; then
    scontrol requeue "$job" && exit 0
  fi
fi
exit "$status"
