# Prints one line for each break of the public API. The lines name no source file, so moving code does not change them.
#
# The inputs are the report of cargo-semver-checks, the current listing and the last release's listing. That tool does
# not compare types, so the listings supply the changed signatures and the lost trait implementations.

# The listing names a type by the module that defines it, which may be private.
function without_modules(line,    kept) {
  while (match(line, /[^A-Za-z0-9_]([a-z][a-z0-9_]*::)+/)) {
    kept = kept substr(line, 1, RSTART)
    line = substr(line, RSTART + RLENGTH)
  }
  return kept line
}

# The item that a line is about: the type of an `impl`, and otherwise the first path, without generic parameters.
function subject(line) {
  if (line ~ /^impl/) {
    sub(/ where .*/, "", line)
    sub(/.* for /, "", line)
  }
  line = substr(line, index(line, "redrive::"))
  while (gsub(/<[^<>]*>/, "", line)) {}
  sub(/(\(|: | ).*/, "", line)
  return without_modules(" " line)
}

FILENAME == ARGV[1] {
  if (/^--- /) {
    lint = $2 == "failure" ? $3 : ""
    is_finding = 0
  } else if (/^Failed in:/) {
    is_finding = 1
  } else if (lint && is_finding && sub(/^  /, "")) {
    gsub(/,? (previously )?(in|at) (file )?([^ ]+\.rs:[0-9]+|\[ [^]]* \])/, "")
    print lint, $0
  }
}

FILENAME == ARGV[2] {
  current[without_modules($0)]
  subjects[subject($0)]
}

# The report has the removed items, and those that have become non-exhaustive.
FILENAME == ARGV[3] && /^(impl.* for |pub )/ && !/^pub (struct|enum|mod|use) / {
  if (subject($0) in subjects && !(without_modules($0) in current)) print "changed:", without_modules($0)
}
