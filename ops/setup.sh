#!/usr/bin/env bash
# Installs what a fresh Debian machine with Rust needs to build Tallymesh. Does nothing if
# everything is already there. Each option installs something more:
#   --release     what a release build needs
#   --browser     a browser for the dashboard tests
#   --chaos       the fault injection tools for `make chaos`
# These options install into a cache directory:
#   --promtool    Prometheus' own client
#   --s3          a small S3 server for tests
#   --seaweedfs   a second S3 server, for `make chaos-history` (needs micromamba)
#   --duckdb      DuckDB and PyIceberg, to read our tables in the store
#   --kafka       producers for `make kafka`
#   --clickhouse  a ClickHouse for tests (180 MB; x86-64 only)
#   --clickhouse-cluster VERSION  a whole ClickHouse server, 24.8 or 25.8, and ZooKeeper from Debian
set -euo pipefail

need_packages=()
{ command -v cc && command -v c++; } >/dev/null || need_packages+=(build-essential)
command -v make >/dev/null || need_packages+=(make)
command -v curl >/dev/null || need_packages+=(curl)
command -v python3 >/dev/null || need_packages+=(python3)
command -v npm >/dev/null || need_packages+=(nodejs npm)
if [ "${1:-}" = --browser ] && ! command -v chromium >/dev/null && ! command -v chromium-headless-shell >/dev/null; then
  # The shell is quicker, but Ubuntu has no package of it.
  if grep -qsx ID=debian /etc/os-release; then need_packages+=(chromium-headless-shell); else need_packages+=(chromium); fi
fi
[[ "${1:-}" != --s3 && "${1:-}" != --kafka && "${1:-}" != --duckdb ]] || python3 -c 'import ensurepip' 2>/dev/null || need_packages+=(python3-venv)
[ "${1:-}" != --release ] || pkg-config --exists openssl 2>/dev/null || need_packages+=(pkg-config libssl-dev)
[ "${1:-}" != --kafka ] || command -v kcat >/dev/null || need_packages+=(kcat)
if [ "${1:-}" = --clickhouse-cluster ]; then
  command -v java >/dev/null || need_packages+=(default-jre-headless)
  [ -f /usr/share/java/zookeeper.jar ] || need_packages+=(libzookeeper-java)
  python3 -c 'import pip' 2>/dev/null || need_packages+=(python3-pip)
fi
if [ "${1:-}" = --chaos ]; then
  command -v strace >/dev/null || need_packages+=(strace)
  command -v ip >/dev/null || need_packages+=(iproute2)
  command -v nft >/dev/null || need_packages+=(nftables)
  ls /usr/lib/*/faketime/libfaketimeMT.so.1 >/dev/null 2>&1 || need_packages+=(libfaketime)
fi
if [ ${#need_packages[@]} -gt 0 ]; then
  as_root=()
  [ "$(id -u)" = 0 ] || as_root=(sudo)
  echo "installing: ${need_packages[*]}"
  "${as_root[@]}" apt-get update -q
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "${need_packages[@]}"
fi

if ! command -v cargo >/dev/null; then
  echo "Rust is not installed: get it from https://rustup.rs, then run this again" >&2
  exit 1
fi
for component in rustfmt clippy; do
  case $component in rustfmt) probe="cargo fmt --version" ;; clippy) probe="cargo clippy --version" ;; esac
  $probe >/dev/null 2>&1 || rustup component add "$component"
done

# Extracted from Debian's Prometheus package, because installing that would also start the service.
promtool="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-promtool/promtool"
if [ "${1:-}" = --promtool ] && [ ! -x "$promtool" ]; then
  echo "getting promtool"
  mkdir -p "$(dirname "$promtool")"
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  # World-readable: apt fetches as a user of its own.
  chmod 755 "$work"
  as_root=()
  [ "$(id -u)" = 0 ] || as_root=(sudo)
  (
    cd "$work"
    apt-get download -q prometheus 2>/dev/null || { "${as_root[@]}" apt-get update -q && apt-get download -q prometheus; }
    dpkg-deb --fsys-tarfile prometheus_*.deb | tar -x ./usr/bin/promtool
  )
  mv "$work/usr/bin/promtool" "$promtool"
fi

moto="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-moto"
if [ "${1:-}" = --s3 ] && [ ! -x "$moto/bin/moto_server" ]; then
  echo "getting an S3 server for tests"
  python3 -m venv "$moto"
  "$moto/bin/pip" install --quiet 'moto[server]==5.2.7'
fi

# Debian has no package of it.
seaweedfs="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-seaweedfs"
if [ "${1:-}" = --seaweedfs ] && [ -z "${TALLYMESH_SEAWEEDFS:-}" ] && [ ! -x "$seaweedfs/bin/weed" ]; then
  if ! command -v micromamba >/dev/null; then
    echo "install micromamba, or let TALLYMESH_SEAWEEDFS name the program \`weed\` of SeaweedFS" >&2
    exit 1
  fi
  echo "getting SeaweedFS for tests"
  micromamba create --quiet --yes --prefix "$seaweedfs" --channel conda-forge seaweedfs=4.18
fi

kafka="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-kafka"
if [ "${1:-}" = --kafka ] && [ ! -d "$kafka/node_modules/kafkajs" ]; then
  echo "getting producers for Kafka"
  python3 -m venv "$kafka"
  "$kafka/bin/pip" install --quiet kafka-python==3.0.13 confluent-kafka==2.16.2 python-snappy==0.7.3 lz4==4.4.5 zstandard==0.26.0
  npm install --prefix "$kafka" --no-save --no-audit --no-fund --loglevel=error kafkajs@2.2.4
fi

duckdb="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-duckdb"
# `ready` names what was installed, so that an environment of an earlier list is brought up to date.
readers=(duckdb==2.0.0 duckdb-extension-{avro,httpfs,iceberg}==2.0.0)
readers+=(pyiceberg==0.12.0 pyarrow==27.0.0)
if [ "${1:-}" = --duckdb ] && [ "$(cat "$duckdb/ready" 2>/dev/null)" != "${readers[*]}" ]; then
  echo "getting DuckDB and PyIceberg for tests"
  python3 -m venv "$duckdb"
  "$duckdb/bin/pip" install --quiet "${readers[@]}"
  echo "${readers[*]}" >"$duckdb/ready"
fi

# Later wheels of chdb leave the server out.
server="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-clickhouse-${2:-}"
if [ "${1:-}" = --clickhouse-cluster ] && [ ! -d "$server/chdb" ]; then
  case "${2:-}" in
    24.8) wheel=3.0.1 ;;
    25.8) wheel=3.7.2 ;;
    *) echo "choose ClickHouse 24.8 or 25.8" >&2 && exit 1 ;;
  esac
  echo "getting ClickHouse $2 for tests"
  python3 -m pip install --quiet --no-deps --target "$server" "chdb==$wheel"
fi

# ClickHouse's engine as a library, which is an ordinary package, and a program around it that does what `clickhouse local` does.
clickhouse="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-clickhouse"
if [ "${1:-}" = --clickhouse ] && [ -z "${TALLYMESH_CLICKHOUSE:-}" ] && [ ! -x "$clickhouse/clickhouse" ]; then
  echo "getting ClickHouse for tests"
  if [ "$(uname -m)" != x86_64 ]; then
    # The Python package available for arm64 cannot open a port.
    echo "there is no such package for $(uname -m): \`make test\` leaves out the tests with ClickHouse, unless TALLYMESH_CLICKHOUSE names the program \`clickhouse\`" >&2
    exit 0
  fi
  mkdir -p "$clickhouse"
  work=$(mktemp -d "$clickhouse/part.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  (cd "$work" && npm pack --loglevel=error "@chdb/lib-linux-x64-gnu@26.7.3-stable.1" >/dev/null && tar -xzf ./*.tgz package/libchdb.so)
  mv "$work/package/libchdb.so" "$clickhouse/libchdb.so"
  cc -O1 -o "$work/clickhouse" -DLIBRARY="\"$clickhouse/libchdb.so\"" -x c - -ldl <<'C'
#include <dlfcn.h>
#include <stdio.h>
int main(int argc, char **argv) {
  void *library = dlopen(LIBRARY, RTLD_NOW);
  void *(*run)(int, char **) = library ? (void *(*)(int, char **))dlsym(library, "chdb_query_cmdline") : NULL;
  const char *(*error_of)(void *) = library ? (const char *(*)(void *))dlsym(library, "chdb_result_error") : NULL;
  if (!run || !error_of) return fprintf(stderr, "%s\n", dlerror()), 2;
  void *result = run(argc, argv);
  const char *error = result ? error_of(result) : "no result";
  return error ? fprintf(stderr, "%s\n", error), 1 : 0;
}
C
  mv "$work/clickhouse" "$clickhouse/clickhouse"
fi
