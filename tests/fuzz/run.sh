#!/usr/bin/env bash
# run.sh EXECUTIONS [TARGET...]: gives each fuzz target that many inputs, and says how many were run. The slow targets
# get fewer: `load` and `checkpoint` a twentieth, `request` a fifth. Needs cargo-fuzz.
# A crash ends it with a failure and the input under tests/fuzz/artifacts.
set -euo pipefail
cd "$(dirname "$0")"
executions=${1:?usage: run.sh EXECUTIONS [TARGET...]}
shift
# The stable compiler has AddressSanitizer, but accepts its flag only with this.
export RUSTC_BOOTSTRAP=1
if ! cargo fuzz --version >/dev/null 2>&1; then
  echo "fuzz: this needs 'cargo install cargo-fuzz'" >&2
  exit 1
fi
targets=("$@")
if [ ${#targets[@]} -eq 0 ]; then targets=(batch checkpoint key_value files journal load request); fi
# Memory is bounded by what the engine may take for inputs of this size; a target that needs more has found a fault.
flags=(-max_len=32768 -rss_limit_mb=1024 -timeout=20 -verbosity=0 -print_final_stats=1)
seeds=$(mktemp -d)
trap 'rm -rf "$seeds"' EXIT
# Built for 100,000 executions, not for a night of them.
fuzz=(--fuzz-dir . --codegen-units 16)
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
cargo fuzz build "${fuzz[@]}"
"$CARGO_TARGET_DIR/$(rustc --print host-tuple)/release/seeds" "$seeds"
for target in "${targets[@]}"; do
  mkdir -p "corpus/$target"
  log=$seeds/$target.log
  runs=$executions
  leaks=1
  if [ "$target" = load ] || [ "$target" = checkpoint ]; then
    runs=$((executions / 20))
    # The checks for leaks run while threads of the last load are still being torn down, and take their memory for lost.
    leaks=0
  elif [ "$target" = request ]; then
    runs=$((executions / 5))
    # The server keeps its state between inputs.
    leaks=0
  fi
  if ! TMPDIR=$seeds ASAN_OPTIONS=detect_leaks=$leaks cargo fuzz run "${fuzz[@]}" "$target" "corpus/$target" "$seeds/$target" \
    -- -runs="$runs" -detect_leaks=$leaks "${flags[@]}" >"$log" 2>&1; then
    grep -A3 'panicked at' "$log" >&2 || true
    tail -60 "$log" >&2
    exit 1
  fi
  count=$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")
  echo "fuzz: $target: $count executions, no fault"
done
