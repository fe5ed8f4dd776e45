# shellcheck shell=bash
# Every end-to-end test needs root. tests/run-all reports the exit status 77 as skipped.
skip() { echo "skipped: $*"; exit 77; }
((EUID == 0)) || skip 'needs root'
