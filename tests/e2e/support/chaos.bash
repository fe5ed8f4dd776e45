# shellcheck shell=bash
# shellcheck disable=SC2154 # own_lab sets $work
# Runs `caravel lab chaos` on a lab of the script's own, and reads its report.
source "$(dirname "${BASH_SOURCE[0]}")/own-lab.bash"

chaos() { # EXPECTED-STATUS OPTIONS...
  local status=0
  rm -rf "$work/report"
  lab chaos --report "$work/report" "${@:2}" || status=$?
  is $status "$1" "the status of lab chaos ${*:2}"
}
report() { jq --raw-output "$1" "$work/report/report.json"; }
holds() { gives true report "$1" || die "this does not hold: $1"; } # CONDITION, for jq
timeline() { report '.faults[].timeline[].text'; }
