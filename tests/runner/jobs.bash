# shellcheck shell=bash
# Runs jobs side by side and prints each one's log, whole, when it ends. The caller sets $work, LABS and CARAVEL, and sources resume.bash.
#
#   class       runs
#   sensitive   first, with half as many labs at a time, and never beside a heavy or background job
#   normal      whenever fewer than LABS jobs run
#   shared      likewise, in the directory of an earlier shared job that passed and created the file `reusable` there
#   heavy       likewise, after the sensitive jobs
#   wide        as heavy, but counts as three labs, since it would time out on one lab's share of the CPU
#   background  at the lowest priority, after the sensitive jobs: one at a time beside labs, and otherwise two
#
# A job that has created the file `waiting` in its directory no longer counts as a lab.
# A job fails when it has run for TIME_LIMIT seconds, by default half an hour and six times its estimate. While $deadline is set, in
# seconds since 1970, a job that might not finish by then is skipped.
# shellcheck disable=SC2154 # the caller sets $work
job_titles=() job_classes=() job_seconds=() job_commands=() job_began=() job_dirs=() job_queue=() idle_dirs=()
declare -A job_running=() # process group -> job

add_job() { # CLASS SECONDS TITLE COMMAND...: the longest jobs start first
  if has_passed "$3"; then return; fi
  job_queue+=("$([[ $1 == sensitive ]] && echo 1 || echo 0) $2 ${#job_titles[@]}")
  job_classes+=("$1") job_seconds+=("$2") job_titles+=("$3") job_commands+=("${*@Q}")
}

record() { printf '%-4s %4d s  %s\n' "$@" >> "$work/results"; } # VERDICT SECONDS TITLE
record_skipped_parts() { sort -u "$CARAVEL_SKIPPED" | while read -r part; do record skip 0 "$part"; done; }

# Nodes call syncfs when they unpack an image, so on a shared file system one lab would stall the Raft logs of all others. Each
# job gets its own, backed by memory. It is ext4: on tmpfs, no test could tell a Secret volume from a directory on the disk.
mount_scratch() { # DIRECTORY
  local image=$work/memory/disk
  mountpoint -q "$work/memory" || { mkdir -p "$work/memory" && mount -t tmpfs -o size=90% caravel-test "$work/memory"; } || return
  truncate -s 8G "$image" && mkfs.ext4 -q -m 0 -O ^has_journal -E nodiscard "$image" && mount -o loop,noinit_itable "$image" "$1"
  local status=$?
  rm -f "$image"
  return $status
}

# Each lab is a cgroup. Without groups of their own, the clients of all jobs and the compiler would get one lab's share of the CPU
# between them, and a kubectl could take seconds. This needs cgroup v1.
cpu_groups=/sys/fs/cgroup/cpu/${work##*/}
join_cpu_group() { # JOB
  [[ -w ${cpu_groups%/*}/cpu.shares ]] && mkdir "$cpu_groups-$1" || return 0
  [[ ${job_classes[$1]} != background ]] || echo 64 > "$cpu_groups-$1/cpu.shares"
  echo $BASHPID > "$cpu_groups-$1/cgroup.procs"
}

start_job() { # JOB
  local dir=$work/$1
  if [[ ${job_classes[$1]} == shared ]] && ((${#idle_dirs[@]})); then
    dir=${idle_dirs[-1]}
    unset 'idle_dirs[-1]'
    rm -f "$dir"/{reusable,waiting}
  else
    mkdir "$dir"
    [[ ${job_classes[$1]} == background ]] || ((EUID != 0)) || mount_scratch "$dir" || echo "no loop device: ${job_titles[$1]} runs on the shared disk"
  fi
  job_dirs[$1]=$dir job_began[$1]=$SECONDS
  set -m # A process group for each job.
  (
    set +m
    join_cpu_group "$1"
    export TMPDIR=$dir KUBECACHEDIR=$dir/kube-cache
    [[ ${job_classes[$1]} != background ]] || renice -n 19 -p $BASHPID > /dev/null
    eval "set -- ${job_commands[$1]}"
    "${@:4}"
  ) < /dev/null > "$work/$1.log" 2>&1 &
  set +m
  job_running[$!]=$1
}

# Removes whatever jobs have left, also when they were killed.
sweep() { # DIRECTORY
  local dir=$1 mark status=0
  for mark in "$dir"/*/{,*/}{lab.json,.kubernetes-peer}; do
    [[ -f $mark ]] || continue
    case $mark in
      */lab.json) "$CARAVEL" lab down --dir "${mark%/*}" ;;
      *) "${BASH_SOURCE[0]%/*}/../bench/kubernetes-peer" down "${mark%/*}" ;;
    esac > "$work/down.log" 2>&1 || { cat "$work/down.log" && status=1; }
  done
  ! mountpoint -q "$dir" || umount --lazy "$dir"
  # Hosts of other labs have copies of the mount, which go with its mount point.
  rm -rf --one-file-system "$dir"
  return $status
}

sweep_idle() {
  local dir
  for dir in "${idle_dirs[@]}"; do sweep "$dir" || record FAIL 0 "removing the shared lab in $dir"; done
  idle_dirs=()
}

# For the summary, since the middle of a long log is often cut.
reasons() { # JOB
  printf '\n==> why %s failed\n' "${job_titles[$1]}"
  { grep -a -m 2 -B 6 -A 6 -E '^(FAIL |failed at |not in time|error)' "$work/$1.log" || tail -n 12 "$work/$1.log"; } | cut -c 1-300
}

finish_job() { # PROCESS-GROUP
  local job=${job_running[$1]} verdict=ok is_final=1
  local dir=${job_dirs[job]}
  wait "$1"
  case $? in
    0) ;;
    77) verdict=skip ;;
    *) verdict=FAIL ;;
  esac
  kill -KILL -- "-$1" 2> /dev/null
  printf '\n==> %s\n' "${job_titles[job]}"
  cat "$work/$job.log"
  [[ $verdict != FAIL || ! -d $dir/lab/logs ]] || tail -n 15 "$dir"/lab/logs/*.log
  [[ $verdict != FAIL ]] || reasons "$job" >> "$work/reasons"
  [[ ! -e $dir/needs-retry ]] || is_final=0
  if [[ $verdict == ok && -e $dir/reusable ]]; then idle_dirs+=("$dir"); else sweep "$dir" || verdict=FAIL; fi
  if [[ $verdict == ok ]] && ((is_final)); then remember_pass "${job_titles[job]}"; fi
  unset "job_running[$1]"
  [[ $verdict != skip ]] || job_titles[job]+=": $(sed -n '$s/^skipped: //p' "$work/$job.log")"
  record $verdict $((SECONDS - job_began[job])) "${job_titles[job]}"
  tail -n 1 "$work/results"
}

is_working() { [[ ! -e ${job_dirs[$1]}/waiting ]]; } # JOB
count_working() { # sets $working
  local job
  working=0
  for job in "${job_running[@]}"; do if is_working "$job"; then working=$((working + 1)); fi; done
}

may_start() { # JOB
  local other labs=0 background=0 sensitive=0
  for other in "${job_running[@]}"; do
    is_working "$other" || continue
    case ${job_classes[other]} in
      background) background=$((background + 1)) ;;
      wide) labs=$((labs + 3)) ;;
      *) labs=$((labs + 1)) ;;
    esac
  done
  for other in "${job_running[@]}" "${waiting[@]}"; do [[ ${job_classes[other]} != sensitive ]] || sensitive=1; done
  case ${job_classes[$1]} in
    background) ((!sensitive && background < (labs ? 1 : 2))) ;;
    heavy | wide) ((!sensitive && labs < LABS)) ;;
    *) ((labs < (sensitive ? (LABS + 1) / 2 : LABS))) ;;
  esac
}

# On a busy machine that is half as fast, a job takes up to three times its estimate, and its lab a minute.
has_time_for() { [[ -z ${deadline:-} ]] || ((EPOCHSECONDS + 3 * job_seconds[$1] + 60 < deadline)); } # JOB

enforce_time_limit() { # PROCESS-GROUP
  local job=${job_running[$1]} pids
  local limit=${TIME_LIMIT:-$((1800 + 6 * job_seconds[job]))}
  ((SECONDS - job_began[job] > limit)) || return 0
  echo "FAIL the job exceeded its time limit of $limit s" >> "$work/$job.log"
  mapfile -t pids < <(descendants "$1")
  kill -KILL -- "-$1" "${pids[@]}" 2> /dev/null
}

run_jobs() {
  local waiting=() i group before working
  ((${#job_queue[@]})) || return 0
  mapfile -t waiting < <(printf '%s\n' "${job_queue[@]}" | sort -k1,1nr -k2,2nr -k3,3n | cut -d' ' -f3)
  job_queue=()
  while ((${#waiting[@]} + ${#job_running[@]})); do
    for i in "${!waiting[@]}"; do
      may_start "${waiting[i]}" || continue
      if has_time_for "${waiting[i]}"; then
        start_job "${waiting[i]}"
      else
        record skip 0 "${job_titles[waiting[i]]}: too little time was left"
      fi
      unset "waiting[i]"
    done
    # No other job can start until one has ended, or only waits.
    count_working
    before="${#job_running[@]} $working"
    while ((${#job_running[@]})) && [[ "${#job_running[@]} $working" == "$before" ]]; do
      # Not `wait -n`, which misses a job that ended before it was called.
      sleep 0.3
      for group in "${!job_running[@]}"; do
        if kill -0 "$group" 2> /dev/null; then enforce_time_limit "$group"; else finish_job "$group"; fi
      done
      count_working
    done
  done
  sweep_idle
}

descendants() { # PID
  local child
  for child in $(pgrep -P "$1"); do echo "$child" && descendants "$child"; done
}

# `timeout` moves its command to another process group, so descendants are signalled too.
stop_jobs() {
  local group pids=()
  for group in "${!job_running[@]}"; do mapfile -t -O ${#pids[@]} pids < <(echo "-$group" && descendants "$group"); done
  if ((${#pids[@]})); then
    kill -TERM -- "${pids[@]}"
    for _ in {1..50}; do kill -0 -- "${pids[@]}" && sleep 0.2; done
    kill -KILL -- "${pids[@]}"
    wait
  fi 2> /dev/null
  for group in "${!job_running[@]}"; do sweep "${job_dirs[${job_running[$group]}]}"; done
  sweep_idle
  rmdir "$cpu_groups"-* 2> /dev/null
  ! mountpoint -q "$work/memory" || umount --lazy "$work/memory"
}
