# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets `here`
# The settings of Kubernetes' end-to-end suite, and running it. Part of `run` and `vm`.
die() { echo "conformance: $*" >&2; exit 2; }
[[ -x ${E2E_TEST:-} ]] || die "set E2E_TEST to upstream's e2e.test program (docs/project/conformance.md)"
[[ -d ${E2E_IMAGES:-} ]] || die "set E2E_IMAGES to a directory of the suite's images, as docker archives (docs/project/conformance.md)"
[[ -x ${CARAVEL:-} ]] || die "set CARAVEL to the caravel program"
E2E_TEST=$(realpath "$E2E_TEST") E2E_IMAGES=$(realpath "$E2E_IMAGES")
: "${FOCUS:=\[Conformance\]}" "${PROCS:=8}" "${GINKGO:=${E2E_TEST%/*}/ginkgo}"
[[ -x $GINKGO ]] || die "set GINKGO to the ginkgo program of the suite's release"
GINKGO=$(realpath "$GINKGO")
mkdir -p "${RESULTS:=$(mktemp -d /tmp/caravel-conformance.XXXXXX)}"
RESULTS=$(realpath "$RESULTS")
rm -f "$RESULTS/report.json"

# None of these is a conformance test.
never=(
  # They name hosts on the internet.
  'Internet connection' 'Provider:GCE' 'invalid registry' 'private registry' 'DNS configMap'
  # They enter the mount namespace of process 1, which is the real machine's.
  'PersistentVolumes-local' 'PersistentVolumes-expansion' 'In-tree Volumes' 'CSI Volumes' 'Mount propagation' 'crictl' 'SCTP'
  'recreate its iptables rules' 'RuntimeClass with a configured handler' 'RuntimeClass with scheduling with taints'
  'RuntimeClass with scheduling without taints'
)
skip=$(IFS='|' && echo "${never[*]}")${SKIP:+|$SKIP}

run_suite() { # DIRECTORY-WITH-KUBECONFIG NODES [COMMAND THAT STARTS IT IN THE BACKGROUND...]
  local suite=(env -i PATH="$PATH" HOME="$1" TMPDIR="$1" KUBECONFIG="$1/kubeconfig"
    "$GINKGO" --procs="$PROCS" --no-color --silence-skips --timeout=6h --focus="$FOCUS" --skip="$skip"
    --output-dir="$RESULTS" --json-report=report.json "$E2E_TEST" --
    --kubeconfig="$1/kubeconfig" --provider=skeleton --num-nodes="$2" --disable-log-dump)
  echo "running '$FOCUS' in $PROCS processes; the log is $RESULTS/e2e.log"
  "${@:3}" "${suite[@]}" > "$RESULTS/e2e.log" 2>&1 || true
  (($# == 2)) || wait $! || true
  [[ -s $RESULTS/report.json ]] || die "the suite wrote no report: $(tail -n 20 "$RESULTS/e2e.log")"
  python3 "$here/counts.py" "$RESULTS/report.json" "$RESULTS/specs.tsv"
}
