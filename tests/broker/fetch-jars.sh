#!/usr/bin/env bash
# fetch-jars.sh [DIR [POM]]
#
# Copies the broker's jars into DIR (default: broker-jars-4.4.0 in cargo's target directory) unless it exists, and
# prints DIR. The directory is created atomically. KAFKA_VERSION selects another release, and POM other jars.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
version=${KAFKA_VERSION:-4.4.0}
dir=${1:-${CARGO_TARGET_DIR:-$here/../../target}/broker-jars-$version}

if [ ! -e "$dir" ]; then
  mkdir -p "$(dirname "$dir")"
  staging=$dir.part-$$
  mkdir "$staging"
  trap 'rm -rf "$staging"' EXIT
  # Strict checksums: a jar that differs from the repository's own checksum stops the copy.
  mvn --quiet --batch-mode --strict-checksums --file "${2:-$here/pom.xml}" -Dkafka.version="$version" \
    dependency:copy-dependencies -DoutputDirectory="$staging" >&2
  mv -T "$staging" "$dir"
fi
echo "$dir"
