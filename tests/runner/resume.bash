# shellcheck shell=bash
# With RESUME=DIRECTORY, a run omits the jobs that an earlier run has passed with the same files and the same seed.
# shellcheck disable=SC2154 # tests/run-all sets $top and $seed

# Changes that are not committed count too, and so do new files.
checksum_of_inputs() {
  {
    echo "$seed ${PREBUILT:-}"
    git rev-parse HEAD
    git diff --binary HEAD
    git ls-files -z --others --exclude-standard | xargs -0r sha256sum --
    [[ -z ${PROGRAM:-} ]] || sha256sum < "$PROGRAM"
  } | sha256sum | cut -c 1-16
}

passed_jobs=/dev/null
open_resume_file() {
  [[ ${RESUME:-} ]] || return 0
  passed_jobs=$RESUME/passed-$(checksum_of_inputs)
  # The parts that an omitted job has skipped are still listed.
  export CARAVEL_SKIPPED=$passed_jobs.skipped
  "$top/deploy/setup/as-user" mkdir -p "$RESUME" && "$top/deploy/setup/as-user" touch "$passed_jobs" "$CARAVEL_SKIPPED" || return
  [[ ! -s $passed_jobs ]] || echo "==> resuming after $(wc -l < "$passed_jobs") jobs that have passed; remove $RESUME to start again"
}
remove_resume_file() { [[ -z ${RESUME:-} ]] || rm -f "$RESUME"/passed-*; }

has_passed() { grep -qxF -- "$1" "$passed_jobs" && record ok 0 "$1: passed in an earlier run"; } # TITLE

# A poll that is too slow fails the run at its end, and any job may have caused it. The next run must repeat them to judge that again.
remember_pass() { # TITLE
  [[ -s $CARAVEL_SLOW_POLLS ]] && awk '$1 > 100 { found = 1 } END { exit !found }' "$CARAVEL_SLOW_POLLS" && return
  echo "$1" >> "$passed_jobs"
}
