# shellcheck shell=bash
# Every end-to-end test needs root. tests/run-all reports the exit status 77 as skipped.
skip() { echo "skipped: $*"; exit 77; }
# The script continues without one of its parts. tests/run-all lists the lines of $CARAVEL_SKIPPED as skipped.
skip_part() { # REASON
  echo "skipped: $*"
  echo "${0##*tests/}: $*" >> "${CARAVEL_SKIPPED:-/dev/null}"
}
# `make test` runs only the main path of a script with the header `long`.
is_long_run() { [[ -z ${MAIN_PATH_ONLY:-} ]]; }
end_of_main_path() { is_long_run || { echo "the main path ends here; PARTS=long runs the whole script" && exit 0; }; }
((EUID == 0)) || skip 'needs root'
