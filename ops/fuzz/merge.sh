#!/usr/bin/env bash
# Merges the working corpus into fuzz/corpus/TARGET, keeping the fewest inputs that give the same
# coverage: merge.sh TARGET
# Hit counts are ignored, to keep the corpus small. Large inputs are left out, because the corpus is
# committed as an archive.
set -euo pipefail
cd "$(dirname "$0")/../.."
target=${1:?which target: events, queries, batches, segments, wire}
source ops/fuzz/build.sh
ops/fuzz/corpus.sh unpack
work=$CARGO_TARGET_DIR/fuzz/$target
merged=$CARGO_TARGET_DIR/fuzz/$target.merged
rm -rf "$merged"
mkdir -p "$merged" "$work"
small=$(mktemp -d)
trap 'rm -rf "$small"' EXIT
find "$work" -type f -size -2k -exec cp -t "$small" {} +
TARGET=$target nice -n 19 "$driver" -merge=1 -use_counters=0 "$merged" "fuzz/corpus/$target" "$small" >"$merged.log" 2>&1
# Past findings, recognised by their names, are always kept.
find "fuzz/corpus/$target" -type f ! -name 'found-*' -delete
cp "$merged"/* "fuzz/corpus/$target/"
echo "$target: $(find "fuzz/corpus/$target" -type f | wc -l) inputs, $(du -sb "fuzz/corpus/$target" | cut -f1) bytes"
ops/fuzz/corpus.sh pack
