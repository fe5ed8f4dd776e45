# The section `grpc` of tests/bench/run: the same reads and writes over gRPC and over HTTP, in turn, each on a new server without nodes.
# shellcheck shell=bash disable=SC2154 # work is set by tests/bench/run

measure_protocol() { # grpc|json-http2|json
  fresh_control_plane ours || return
  load_plane "$1-get-1" --namespace get get --clients 1 --count 5000 --protocol "$1"
  load_plane "$1-get-64" --namespace get get --clients 64 --count 30000 --protocol "$1"
  load_plane "$1-list" --namespace list list-config-maps --clients 4 --count 500 --protocol "$1"
  load_plane "$1-create-1" --namespace create create --clients 1 --count 2000 --protocol "$1"
  load_plane "$1-create-64" --namespace create create --clients 64 --count 10000 --protocol "$1"
  stop_control_plane
}

protocol_rows() { # WHAT FILE
  beside "$1" "$work/grpc-$2" "$work/json-http2-$2" per_s '' HTTP/2 1
  beside '  beside a connection for each client' "$work/grpc-$2" "$work/json-$2" per_s '' HTTP/1.1 -
  beside "  the server's CPU time for each, us" "$work/grpc-$2" "$work/json-http2-$2" server_us cpu HTTP/2 -
}

bench_grpc() {
  bench_program || return
  section "gRPC, beside JSON over Caravel's own HTTP API"
  hold_namespace || return
  for _ in $(rounds); do measure_protocol grpc && measure_protocol json-http2 && measure_protocol json || return; done
  protocol_rows 'ConfigMaps read per s, 1 client' get-1
  protocol_rows 'ConfigMaps read per s, 64 clients' get-64
  protocol_rows 'lists of 500 ConfigMaps per s, 4 clients' list
  protocol_rows 'ConfigMaps created per s, 1 client' create-1
  protocol_rows 'ConfigMaps created per s, 64 clients' create-64
}
