#!/usr/bin/env bash
# Tests real producers (kafkajs, kafka-python, librdkafka, kcat) against a node: each event must be
# counted once even if the node is killed between two batches. Also covers problems reported against
# other implementations of Kafka's protocol.
#   ops/kafka/run.sh [words of the cases to run]
# Needs python3 with venv, node, and the first time PyPI, npm and Debian's packages. Variables: BIN
# (built if not given), PORT (7180).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
"$root/ops/setup.sh" --kafka
tools="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-kafka"
if [[ -z ${BIN:-} ]]; then
    (cd "$root" && cargo build --locked --package tallymesh-node)
    BIN=${CARGO_TARGET_DIR:-$root/target}/debug/tallymesh
fi
export BIN NODE_PATH="$tools/node_modules" KAFKAJS_NO_PARTITIONER_WARNING=1
exec "$tools/bin/python" "$here/clients.py" "$@"
