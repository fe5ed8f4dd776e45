# shellcheck shell=bash disable=SC2034 # The scripts that source this file use its variables.
# Python's gRPC client, with stubs that are generated from the definitions.
GRPC_PYTHON=/var/lib/caravel-tests/grpc/bin/python
"$GRPC_PYTHON" -c 'import grpc_tools' || die 'grpcio-tools is missing: run deploy/setup/install-packages test'
CHECKOUT=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../..")
EXAMPLE_CLIENT=("$GRPC_PYTHON" -B -u "$CHECKOUT/examples/grpc/client.py")

# It also puts them and the example client on PYTHONPATH.
generate_stubs() { # DIRECTORY
  local definitions=$CHECKOUT/proto/wire/rpc/proto
  "$GRPC_PYTHON" -m grpc_tools.protoc -I "$definitions" --python_out="$1" --grpc_python_out="$1" "$definitions"/caravel/cluster/v1/*.proto
  export PYTHONPATH=$1:$CHECKOUT/examples/grpc
}
