//! The engine's dependencies point one way, so that it can be read from the bottom up.

use std::collections::BTreeSet;
use std::fs;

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
