# Both quorums on the hosts of a lab, whose links are long or cut in one direction. The lab's own daemons are stopped.
# shellcheck shell=bash disable=SC2154,SC2034 # tests/bench/run sets and reads the variables

bench_distance() {
  section 'Quorum of three on separate hosts: a round trip of 80 ms, and a leader that receives nothing'
  local member_ips=() member_networks=() n
  bench_program || return
  "$program" lab down --dir "$lab" > /dev/null 2>&1
  "$program" lab up --isolated --dir "$lab" --servers 3 --nodes 1 > "$work/up.log" 2>&1 || fail "$(tail -n 3 "$work/up.log")" || return
  "$program" lab kill --dir "$lab" node-1
  for n in 1 2 3; do
    "$program" lab kill --dir "$lab" "server-$n"
    member_ips[n]=$("$program" lab status --dir "$lab" | awk -v host="server-$n" '$1 == host { print $3 }')
    member_networks[n]=$lab/ns/server-$n.net
  done
  quorums_up && distant_writes && one_way_cuts || return
  quorums_down
  "$program" lab down --dir "$lab" > /dev/null 2>&1
}

distant_writes() {
  local n clients kind
  for n in 1 2 3; do "$program" lab delay --dir "$lab" "server-$n" "server-$((n % 3 + 1))" 80ms || return; done
  for clients in $CLIENTS; do
    for _ in $(rounds); do
      for kind in ours etcd; do load far $kind "$clients" "$(client_url $kind "$(quorum_leader $kind)")"; done
    done
    beside "durable writes per s at 80 ms, $clients clients" "$work/far-ours-$clients" "$work/far-etcd-$clients" per_s '' etcd '>= 1.5 x'
  done
  "$program" lab heal --dir "$lab"
}

one_way_cuts() {
  local n kind leader others cut
  for _ in $(rounds); do
    for kind in ours etcd; do
      for n in 1 2 3; do quorum_writes $kind $n || return; done
      leader=$(quorum_leader $kind) others=() cut=true
      for n in $((leader % 3 + 1)) $(((leader + 1) % 3 + 1)); do
        others+=(--others "$(client_url $kind $n)")
        cut+=" && ${program@Q} lab cut --dir ${lab@Q} --one-way server-$n server-$leader"
      done
      "$BENCH" kv-failover --fault "$cut" "${others[@]}" >> "$work/cut-$kind" && "$program" lab heal --dir "$lab" || return
    done
  done
  beside 'one-way cut -> next accepted write, ms' "$work/cut-ours" "$work/cut-etcd" ms '' etcd '<= 2,000 ms'
}
