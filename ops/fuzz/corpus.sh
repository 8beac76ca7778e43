#!/usr/bin/env bash
# The committed corpus is one archive, fuzz/corpus.tar.gz: corpus.sh unpack (into fuzz/corpus, once), corpus.sh pack (after a merge or a new finding).
set -euo pipefail
cd "$(dirname "$0")/../../fuzz"
case "${1:-}" in
  unpack)
    [ ! -e corpus/.unpacked ] || [ corpus.tar.gz -nt corpus/.unpacked ] || exit 0
    tar -xzf corpus.tar.gz
    touch corpus/.unpacked
    ;;
  pack)
    # Reproducible: the same files give the same archive.
    tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 --mode=644 --exclude=.unpacked -cf - corpus/*/* | gzip -9n >corpus.tar.gz.new
    mv corpus.tar.gz.new corpus.tar.gz
    touch corpus/.unpacked
    ;;
  *) sed -n 2p "$0" | cut -c3- && exit 2 ;;
esac
