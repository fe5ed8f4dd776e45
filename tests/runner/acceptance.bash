# shellcheck shell=bash
# The jobs that run the acceptance suite, which is not part of this repository.
# shellcheck disable=SC2154 # tests/run-all sets $top, $work and $case_logs

suite=${ACCEPTANCE:-$top/../shared/acceptance}/run
run_cases() { # FILE-OF-NAMES OPTIONS-OF-THE-SUITE...
  local cases
  # Its patterns match any name that contains them; a glob that is no literal matches the whole name alone.
  mapfile -t cases < <(grep -v '^#' "$1" | cut -f1 | sed 's/.$/[&]/')
  lab_up 3 && ACC_LOGS=$case_logs/${TMPDIR##*/} "$suite" "${@:2}" "${cases[@]}" | tee "$TMPDIR/cases.log"
}
acceptance() { # OPTIONS OF THE SUITE: racy cases that fail are left to retry_cases
  if lacks_root; then return 77; fi
  run_cases tests/acceptance.txt "$@"
  local status=$?
  sed -n 's/^skip [0-9.]*s /acceptance case /p' "$TMPDIR/cases.log" >> "$CARAVEL_SKIPPED"
  ((status != 0)) || return 0
  grep -qE '^[0-9]+ passed, [1-9]' "$TMPDIR/cases.log" && sed -n 's/^FAIL [0-9.]*s //p' "$TMPDIR/cases.log" | grep . > "$TMPDIR/failed" || return
  if grep -vxFf <(cut -s -f1 tests/acceptance.txt) "$TMPDIR/failed"; then return 1; fi
  cat "$TMPDIR/failed" >> "$work/failed-cases"
  touch "$TMPDIR/needs-retry"
  { printf '\n==> why cases were retried\n' && grep -E '^(FAIL |    )' "$TMPDIR/cases.log" | cut -c 1-300; } >> "$work/reasons"
}
retry_cases() {
  touch "$TMPDIR/needs-retry"
  (($(wc -l < "$work/failed-cases") <= 5)) || { echo "too many to retry: $(xargs < "$work/failed-cases")"; return 1; }
  run_cases "$work/failed-cases"
  local status=$?
  sed -n 's/^ok [0-9.]*s //p' "$TMPDIR/cases.log" > "$work/retried-cases"
  ((status == 0)) && [[ $(sort "$work/retried-cases") == "$(sort "$work/failed-cases")" ]]
}
