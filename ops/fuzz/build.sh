# Builds the fuzz driver; sets $driver. Sourced by the other scripts here.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
host=$(rustc -vV | sed -n 's/^host: //p')
# The coverage data that libFuzzer reads: counters, their locations, and comparison operands. With
# an explicit target, build scripts are not instrumented.
passes="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters"
passes+=" -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares"
RUSTFLAGS=$passes cargo build --quiet --locked --package tallymesh-fuzz --features libfuzzer --bin libfuzzer --profile fuzz --target "$host"
driver=$CARGO_TARGET_DIR/$host/fuzz/libfuzzer
