# shellcheck shell=bash
# The stage runner and helpers of the scripts in .ci.

export CARGO_TERM_COLOR=never RUST_BACKTRACE=0 CARGO_INCREMENTAL=0
# shellcheck disable=SC2034 # The scripts use them.
{
  target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
  version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
}

# run_stages "ALL STAGES" [STAGE...]: calls stage_NAME for each chosen stage and prints its minutes.
run_stages() {
  local all name stage begin report=()
  read -ra all <<<"$1"
  shift
  if [ "${1:-}" = --list ]; then
    printf '%s\n' "${all[@]}"
    return
  fi
  [ $# -gt 0 ] || set -- "${all[@]}"
  for name; do
    if ! declare -F "stage_${name//-/_}" >/dev/null; then
      echo "unknown stage '$name'; choose from: ${all[*]}" >&2
      exit 2
    fi
  done
  for name; do
    echo "=== $name"
    stage=".ci/$(basename "$0") $name"
    begin=$SECONDS
    "stage_${name//-/_}"
    report+=("$(minutes $((SECONDS - begin)))  $name")
  done
  printf '%s\n' "=== minutes" "${report[@]}" "$(minutes $SECONDS)  total"
}

minutes() {
  awk -v s="$1" 'BEGIN { printf "%5.1f min", s / 60 }'
}

# list_tests [--ignored]: prints the names of all tests, or of the ignored ones.
list_tests() { cargo test --quiet --workspace --tests -- --list "$@" | sed -n 's/: test$//p'; }

# ignored_tests [STAGE]: prints the tests whose reason ends in "; run by STAGE". The default is the running stage.
ignored_tests() {
  local ignored names
  ignored=$(list_tests --ignored) || return
  mapfile -t names <<<"$ignored"
  # --list omits the reasons. A run prints them, and executes none of these tests.
  cargo test --quiet --workspace --tests -- --format pretty --exact "${names[@]}" |
    sed -n "s|^test \(.*\) \.\.\. ignored, .*; run by ${1:-$stage}\$|\1|p"
}

# run_tests [HARNESS_ARGUMENT...]: runs the tests that standard input names, whether they are ignored or not.
run_tests() {
  local names
  mapfile -t names
  if [ -z "${names[*]}" ]; then
    echo "$stage selects no test" >&2
    return 1
  fi
  # Brokers and browsers need a core each.
  RUST_TEST_THREADS=$(nproc) cargo test --workspace --tests --no-fail-fast -- --include-ignored "$@" --exact "${names[@]}"
}

# need COMMAND PACKAGE...: installs Debian packages if the command is missing.
need() {
  if command -v "$1" >/dev/null; then return; fi
  shift
  local apt=(apt-get -q)
  [ "$EUID" -eq 0 ] || apt=(sudo "${apt[@]}")
  "${apt[@]}" update >/dev/null
  "${apt[@]}" install -y --no-install-recommends "$@" >/dev/null
}

# NIGHTLY selects another toolchain, which must not be older than rust-version.
need_nightly() {
  export NIGHTLY=${NIGHTLY:-nightly}
  cargo "+$NIGHTLY" miri --version >/dev/null 2>&1 ||
    rustup toolchain install "$NIGHTLY" --profile minimal --component miri,rust-src
}

# readme PREFIX [ARGUMENT...]: runs the README's first line that starts with PREFIX.
readme() {
  local line
  line=$(grep -m1 -E "^$1( |\$)" README.md) || { echo "README.md has no '$1' command" >&2; exit 1; }
  shift
  echo "$line"
  bash -c "${line%%#*}"' "$@"' bash "$@"
}

# need_target ARCHITECTURE: installs the C compiler and Rust's standard library for x86_64 or aarch64.
need_target() {
  local -A debian=([x86_64]=amd64 [aarch64]=arm64)
  need "$1-linux-gnu-gcc" "gcc-${1/_/-}-linux-gnu" "libc6-dev-${debian[$1]}-cross"
  rustup target add "$1-unknown-linux-gnu"
}

# Runs `cargo test` under qemu, which has no io_uring.
aarch64_tests() {
  need_target aarch64
  need qemu-aarch64-static qemu-user-static
  CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64-static -L /usr/aarch64-linux-gnu" \
    cargo test --target aarch64-unknown-linux-gnu "$@"
}
