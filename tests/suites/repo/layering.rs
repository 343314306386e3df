//! The engine's dependencies point one way, so that it can be read from the bottom up.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::tidy::{code, declared_module, files, root};

/// Modules named after `crate::`, in a path or as the items of a list.
fn modules_used<'a>(text: &'a str, modules: &'a [String]) -> BTreeSet<(usize, &'a str)> {
    let mut used = BTreeSet::new();
    for (number, line) in code(text) {
        for (at, path) in line.match_indices("crate::") {
            let rest = &line[at + path.len()..];
            let names = rest.strip_prefix('{').unwrap_or(rest).split([',', '{']);
            for name in names {
                let name = name.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next();
                used.extend(modules.iter().filter(|m| Some(&m[..]) == name).map(|m| (number, &m[..])));
            }
        }
    }
    used
}

#[test]
fn each_engine_module_uses_only_lower_layers() {
    let source = root().join("engine/src");
    // `lib.rs` declares the modules bottom-up.
    let lib = fs::read_to_string(source.join("lib.rs")).expect("lib.rs");
    let modules: Vec<String> = lib.lines().filter_map(declared_module).map(str::to_owned).collect();
    assert!(modules.len() >= 9, "{modules:?}");
    let position = |module: &str| modules.iter().position(|m| m == module);
    let mut uses = 0;
    for (path, text) in files(&[".rs"]) {
        let Ok(inside) = path.strip_prefix(&source) else { continue };
        let first = inside.components().next().expect("a name").as_os_str().to_string_lossy().into_owned();
        let module = first.strip_suffix(".rs").unwrap_or(&first).to_owned();
        // These only re-export.
        if module == "lib" || module == "internals" || path.ends_with("compat.rs") {
            continue;
        }
        let own = position(&module).unwrap_or_else(|| panic!("{} is not declared in lib.rs", path.display()));
        for (line, used) in modules_used(&text, &modules) {
            // A hidden re-export that keeps an old path working is not a dependency.
            let is_alias = text.lines().nth(line.saturating_sub(2)) == Some("#[doc(hidden)]");
            assert!(
                is_alias || position(used) <= Some(own),
                "{}:{line}: {module} must not use {used}",
                path.display()
            );
            uses += 1;
        }
    }
    assert!(uses > 50, "{uses} uses found");
    // The search recognises every form of import.
    let sample =
        "use crate::io::{Storage, read};\nuse crate::{batch, log::X};\nfn f() { crate::error::Error }";
    let seen = modules_used(sample, &modules);
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), [(1, "io"), (2, "batch"), (2, "log"), (3, "error")]);
}

/// The paths in a file that start with `crate` or `super`, and all that it imports, without its inline tests.
/// `use a::{b, c::d as e}` gives `a::b` and `a::c::d`.
fn paths(text: &str) -> Vec<String> {
    let lines = code(text).map(|(_, line)| line).take_while(|line| !line.ends_with("mod tests {"));
    let mut paths = Vec::new();
    // The prefixes of the open lists of a `use`.
    let mut lists: Vec<String> = Vec::new();
    let mut is_import = false;
    for line in lines {
        let is_separator = |c: char| !c.is_alphanumeric() && !matches!(c, '_' | ':');
        for piece in line.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            let path = format!("{}{word}", lists.last().map_or("", String::as_str));
            if piece == "use " {
                is_import = true;
            } else if is_import && piece.ends_with('{') {
                lists.push(path);
            } else if is_import && !word.is_empty()
                || word.starts_with("crate::")
                || word.starts_with("super::")
            {
                paths.push(path);
            }
            if piece.ends_with('}') {
                lists.pop();
            }
            is_import &= !piece.ends_with(';');
        }
    }
    paths
}

/// The pairs of files in one directory that use each other. `sources` has each file by its path below the crate's root.
fn mutual_imports(sources: &BTreeMap<PathBuf, String>) -> Vec<(PathBuf, PathBuf)> {
    let mut uses = BTreeSet::new();
    for (file, text) in sources {
        // A `mod.rs` is the parent of the files beside it. The others only re-export or test.
        if ["mod.rs", "compat.rs", "tests.rs"].iter().any(|name| file.ends_with(name)) {
            continue;
        }
        let directory = file.parent().expect("a directory");
        let absolute = format!("crate::{}::", directory.to_string_lossy().replace('/', "::"));
        let exports = sources.get(&directory.join("mod.rs")).map(|text| paths(text)).unwrap_or_default();
        for path in paths(text) {
            let Some(inside) = path.strip_prefix("super::").or(path.strip_prefix(&absolute)) else {
                continue;
            };
            let name = inside.split("::").next().expect("a name");
            // The name is a sibling's, or that of an item which `mod.rs` re-exports from a sibling.
            let export = exports.iter().find(|export| export.ends_with(&format!("::{name}")));
            let exporter = export.and_then(|export| export.split("::").next());
            let mut siblings =
                [Some(name), exporter].into_iter().flatten().map(|name| directory.join(format!("{name}.rs")));
            uses.extend(
                siblings.find(|sibling| sources.contains_key(sibling)).map(|used| (file.clone(), used)),
            );
        }
    }
    let is_mutual =
        |(user, used): &&(PathBuf, PathBuf)| user < used && uses.contains(&(used.clone(), user.clone()));
    uses.iter().filter(is_mutual).cloned().collect()
}

#[test]
fn no_two_sibling_files_of_the_engine_import_each_other() {
    let source = root().join("engine/src");
    let inside = |(path, text): (PathBuf, String)| Some((path.strip_prefix(&source).ok()?.to_owned(), text));
    let sources: BTreeMap<_, _> = files(&[".rs"]).into_iter().filter_map(inside).collect();
    assert!(sources.len() > 300, "{} files found", sources.len());
    let pairs = mutual_imports(&sources);
    assert!(pairs.is_empty(), "move what both need to one of them, or to a third file: {pairs:#?}");
}

#[test]
fn a_mutual_import_is_found_in_every_form() {
    for (import, is_found) in [
        ("use super::a::A;", true),
        ("use super::{c::C, a::{self, A as Other}};", true),
        ("use super::{\n    C,\n    A,\n};", true),
        ("use crate::log::a::A;", true),
        ("use crate::{error::Error, log::A};", true),
        ("fn f() { super::a::g() }", true),
        ("use super::c::A;", false),
        ("use crate::other::a::A;", false),
        ("/// See [`super::a::A`].", false),
        ("#[cfg(test)]\nmod tests {\n    use crate::log::a::A;\n}", false),
    ] {
        let sources = [
            ("log/mod.rs", "pub use a::A;\npub use c::C;"),
            ("log/a.rs", "use super::b::B;"),
            ("log/b.rs", import),
            ("log/c.rs", ""),
        ];
        let sources = sources.map(|(path, text)| (PathBuf::from(path), text.to_owned()));
        let pair = (Path::new("log/a.rs").to_owned(), Path::new("log/b.rs").to_owned());
        assert_eq!(mutual_imports(&sources.into()), Vec::from_iter(is_found.then_some(pair)), "{import}");
    }
}
