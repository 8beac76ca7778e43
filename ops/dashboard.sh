#!/usr/bin/env bash
# Builds the dashboard, with the clients for browsers that every node serves, into dashboard/dist when its sources have changed: ops/dashboard.sh [build]
# Builds the packages in sdk/ as they are published: ops/dashboard.sh sdk
# Runs one of the dashboard's npm scripts, which are for sdk/ too: ops/dashboard.sh check|test|e2e
set -euo pipefail
cd "$(dirname "$0")/../dashboard"
export npm_config_update_notifier=false npm_config_fund=false npm_config_audit=false

# Debian's Node is older than this one. npm has Node itself as a package.
node_major=26
new_enough() { node -e "process.exit(parseInt(process.versions.node) >= $node_major ? 0 : 1)" 2>/dev/null; }
if ! new_enough; then
  tools="${XDG_CACHE_HOME:-$HOME/.cache}/tallymesh-node-$node_major"
  [ -x "$tools/node_modules/node/bin/node" ] || npm install --prefix "$tools" --no-save "node@$node_major" >/dev/null
  PATH="$tools/node_modules/node/bin:$PATH"
  new_enough || { echo "the dashboard needs Node $node_major or later" >&2; exit 1; }
fi

if [ ! -f node_modules/.package-lock.json ] || [ package-lock.json -nt node_modules/.installed ]; then
  # Not `npm ci`: it wants the optional binaries of every platform in the lock file, and not every registry has them all.
  npm install --no-save --loglevel=error
  touch node_modules/.installed
fi

# The packages in sdk/ are built and tested with the dashboard's dependencies.
ln -sfn ../dashboard/node_modules ../sdk/node_modules

case "${1:-build}" in
  build)
    # The stamp holds the checksum of everything that the build reads.
    sum=$(find src public index.html package.json package-lock.json vite.config.ts tsconfig.json ../sdk/*/src ../sdk/typescript/vite.config.ts -type f | LC_ALL=C sort | xargs sha256sum | sha256sum | cut -c1-32)
    if [ "$(cat dist/.sources 2>/dev/null)" != "$sum" ]; then
      npm run --silent build
      echo "$sum" >dist/.sources
    fi
    ;;
  sdk) for package in typescript react; do (cd "../sdk/$package" && npm run --silent build); done ;;
  *) npm run --silent "$1" ;;
esac
