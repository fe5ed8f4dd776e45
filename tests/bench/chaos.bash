# shellcheck shell=bash
# shellcheck disable=SC2154 # variables are shared with tests/bench/run
# The section `chaos` of tests/bench/run: a default run of `caravel lab chaos` on examples/first-light.

bench_chaos() {
  section 'A chaos test with default settings, on three servers and three nodes'
  "$program" lab down --dir "$lab" > /dev/null 2>&1
  "$program" lab up --isolated --dir "$lab" --servers 3 --nodes 3 --images "$IMAGES/nginx.tar" > "$work/up.log" 2>&1 &&
    kubectl --kubeconfig "$lab/kubeconfig.yaml" apply -f "$top/examples/first-light/" > /dev/null || return
  "$program" lab chaos --dir "$lab" --url http://nodes:30080/ > "$work/chaos" 2>&1 || { cat "$work/chaos"; return 1; }
  row 'each host loses power in turn, s' "$(sed -nE 's/^PASSED.* in ([0-9]+) s\.$/\1/p' "$work/chaos")" - - '< 300 s'
}
