#!/usr/bin/env bash
# miri.sh [FILTER...]
#
# Runs the engine's unit tests under Miri, without codecs because Miri cannot call C. Needs nightly with miri;
# NIGHTLY names the toolchain.
set -euo pipefail
cd "$(dirname "$0")/.."
if ! cargo "+${NIGHTLY:-nightly}" miri --version >/dev/null 2>&1; then
  echo "miri: this needs 'rustup toolchain install nightly --component miri'" >&2
  exit 1
fi
# Loads read the clock.
export MIRIFLAGS="-Zmiri-disable-isolation"
run=(cargo "+${NIGHTLY:-nightly}" miri test -p redrive --no-default-features --lib)
if [ $# -gt 0 ]; then exec "${run[@]}" -- "$@"; fi
"${run[@]}" --no-run
# Miri uses one core, so run two halves. Tests of whole logs are too slow here, and other tests cover their unsafe code.
modules=(producer_state:: segment:: transaction_log:: scan::source scan::budget key_index:: replay::transactions::index)
loads=(newest_record_of_an_id_counts one_refused_partition_leaves cancelled_load)
{
  "${run[@]}" -- --skip compaction:: "${modules[@]}"
  # rayon's crossbeam-epoch breaks the rules of Stacked Borrows, and leaves garbage at exit.
  MIRIFLAGS="$MIRIFLAGS -Zmiri-tree-borrows -Zmiri-permissive-provenance -Zmiri-ignore-leaks" "${run[@]}" -- "${loads[@]}"
} &
skips=(--skip compaction:: --skip scan:: --skip replay:: --skip a_shard_of_a_refused)
for module in "${modules[@]}"; do skips+=(--skip "$module"); done
"${run[@]}" -- "${skips[@]}"
wait $!
