#!/usr/bin/env bash
# Compiles one crate of the workspace and lints it. Cargo calls this in place of rustc in
# `make test` (RUSTC_WORKSPACE_WRAPPER), with rustc and its arguments.
#
# `cargo clippy` and `cargo doc` would first check all dependencies again, for minutes. Here Clippy
# and rustdoc read the libraries that the build has compiled. See ops/adr/2026-12-25-lints-in-the-build.md.
set -euo pipefail
rustc=$1
shift
# Cargo also asks rustc for its version and targets.
[[ " $* " == *" --out-dir "* ]] || exec "$rustc" "$@"
# Unoptimised code is mostly calls, which are quicker if it need not be position-independent.
[[ $MACHTYPE != x86_64-*-linux-gnu ]] || set -- "$@" -C relocation-model=static
case " $* " in
  # Benchmarks have no test harness. They are not run from this build.
  *" --cfg test "*) exec clippy-driver "$@" -D warnings -C opt-level=0 ;;
  # Clippy is rustc with more lints, so one pass does for a test program.
  *" --test "*) exec clippy-driver "$@" -D warnings ;;
esac
"$rustc" "$@" -D warnings

# The arguments that describe the crate, without those that say how and where to compile it.
crate=()
is_library=false
while (($#)); do
  case $1 in
    # Cargo has unused crates reported to it, and would drop those reports again.
    -C | --out-dir | --force-warn) shift ;;
    --emit=* | --force-warn=* | --json=* | --error-format=*) ;;
    --crate-type) [ "$2" != lib ] || is_library=true; crate+=("$1") ;;
    *) crate+=("$1") ;;
  esac
  shift
done

out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
if $is_library; then
  # Clippy sees this code when it is compiled again with its tests.
  rustdoc "${crate[@]}" -D warnings --out-dir "$out"
else
  clippy-driver "${crate[@]}" -D warnings --emit=metadata --out-dir "$out"
fi
