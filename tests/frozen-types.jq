# Prints the public structs and enums that are new since the last release, and that can never gain a field or a variant.
#
# The input is a crate's rustdoc JSON, with private items. $released is an array of the same for the last release.

# Yields a { path, item } for this item and for each public item below it. Re-exports and type aliases are followed, so a
# type appears once for each of its paths. $ancestors ends a cycle of re-exports.
def exports($index; $path; $ancestors):
  def item($id): $index[$id | tostring] // empty;

  select(.id | IN($ancestors[]) | not)
  | ($ancestors + [.id]) as $ancestors
  | if .inner.module then
      item(.inner.module.items[])
      | select(.visibility == "public")
      | if .inner.use.is_glob then
          item(.inner.use.id) | select(.inner.module) | exports($index; $path; $ancestors)
        else
          exports($index; "\($path)::\(.name // .inner.use.name)"; $ancestors)
        end
    else
      { path: $path, item: . },
      (item(.inner.use.id // .inner.type_alias.type.resolved_path.id) | exports($index; $path; $ancestors))
    end;

def crate_exports: .index as $index | $index[.root | tostring] | exports($index; .name; []);

def field_ids: .inner.struct.kind | if . == "unit" then [] else .tuple // .plain.fields end;

def is_frozen($index):
  if any(.attrs[]; . == "non_exhaustive") then
    false
  elif .inner.struct then
    all(field_ids[]; $index[tostring].visibility == "public")
  else
    .inner | has("enum")
  end;

INDEX($released[] | crate_exports; .path) as $released_paths
| .index as $index
| [crate_exports | select(.item | is_frozen($index))]
| group_by(.item.id)[]
# A type that has only gained a path does not count as new.
| select(any(.path | in($released_paths)) | not)
| first
| "\(.item.span.filename):\(.item.span.begin[0]): \(.path)"
