#!/usr/bin/env bash
# The runner of these tests ends a job at its time limit, starts none that would miss the deadline, and resumes a run.
# tags: own-lab
# seconds: 5
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
top=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../..")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
git init --quiet "$scratch/checkout"
cd "$scratch/checkout" || exit
git -c user.name=test -c user.email=test@example.com commit --quiet --allow-empty --message first

# Prints the verdict and the title of each job. A job that runs appends its title to the file `ran`.
run() ( # SECONDS:TITLE:COMMAND...
  set +eE && trap - ERR
  unset PROGRAM PREBUILT SUDO_UID
  # shellcheck disable=SC2034 # the runner reads them
  work=$(mktemp -d "$scratch/work.XXXXXX") seed=1 LABS=2 CARAVEL_SLOW_POLLS=$scratch/slow-polls
  source "$top/tests/runner/jobs.bash"
  source "$top/tests/runner/resume.bash"
  export CARAVEL_SKIPPED=$work/skipped
  : > "$scratch/ran"
  : > "$CARAVEL_SKIPPED"
  open_resume_file
  for job; do
    IFS=: read -r seconds title command <<< "$job"
    add_job background "$seconds" "$title" bash -c "echo $title >> $scratch/ran; $command"
  done
  run_jobs
  record_skipped_parts
  stop_jobs
  awk '{ $2 = $3 = ""; print }' "$work/results" | tr -s ' ' | sort > "$scratch/results"
) > "$scratch/log" 2>&1
results() { paste -sd, "$scratch/results"; }
ran() { sort "$scratch/ran" | xargs; }
unset RESUME TIME_LIMIT

TIME_LIMIT=1 run "1:hangs:setsid sleep 600 & echo \$! > $scratch/child; wait"
gives 'FAIL hangs' results
has "$(< "$scratch/log")" 'exceeded its time limit of 1 s'
has_exited() { [[ ! -e /proc/$1 || $(< "/proc/$1/stat") == *') Z '* ]]; }
eventually 10 has_exited "$(< "$scratch/child")"
ok 'a job that hangs fails, and its processes are killed'

printf '#!/bin/sh\necho "${4##*/}" >> %s\n' "$scratch/removed" > "$scratch/caravel" && chmod +x "$scratch/caravel"
CARAVEL=$scratch/caravel run "1:leaks:cd \$TMPDIR && mkdir -p twin/{lab-of-3,peer} && touch twin/lab-of-3/lab.json && cd twin/peer && \
  touch .kubernetes-peer && { setsid sleep 600 & echo \$! | tee $scratch/child > etcd.pid; }"
gives lab-of-3 cat "$scratch/removed"
eventually 10 has_exited "$(< "$scratch/child")"
ok 'the labs and the reference control plane that a job has left are removed'

deadline=$((EPOCHSECONDS + 600)) run 500:long:true 1:short:true
gives 'ok short,skip long: too little time was left' results
gives short ran
ok 'a job that might miss the deadline is named as skipped, and a shorter one still runs'

export RESUME=$scratch/resume
jobs=('1:passes:echo "a part" >> $CARAVEL_SKIPPED' 1:fails:false '1:retried:touch $TMPDIR/needs-retry')
run "${jobs[@]}"
run "${jobs[@]}"
gives 'FAIL fails,ok passes: passed in an earlier run,ok retried,skip a part' results
gives 'fails retried' ran
touch new-file
run "${jobs[@]}"
gives 'fails passes retried' ran
ok 'a second run omits only what has passed with the same files, and still lists the parts that were skipped'
