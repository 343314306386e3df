//! The dependencies in the engine and in each crate of the tools point one way, so that each can be read from the
//! bottom up.
//!
//! Three rules are checked on the source text, each followed by a test of its search:
//!
//! - A top-level module of the engine uses only those that `lib.rs` declares before it.
//! - The files in a directory of the engine have no import cycle.
//! - No crate of the tools has an import cycle, and no command imports another.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

use super::tidy::{code, declared_module, files, root};

/// The `modules` that are named after `crate::`, in a path or as the items of a list, each with its line number.
fn modules_used<'a>(text: &'a str, modules: &'a [String]) -> BTreeSet<(usize, &'a str)> {
    let mut used = BTreeSet::new();
    for (number, path) in numbered_paths(code(text)) {
        let name = path.strip_prefix("crate::").and_then(|inside| inside.split("::").next());
        if let Some(module) = modules.iter().find(|module| Some(module.as_str()) == name) {
            used.insert((number, module.as_str()));
        }
    }
    used
}

/// The engine's top-level modules from the lowest layer up, which is the order in which `lib.rs` declares them.
fn engine_layers() -> Vec<String> {
    let lib = fs::read_to_string(root().join("engine/src/lib.rs")).expect("lib.rs");
    lib.lines().filter_map(declared_module).map(str::to_owned).collect()
}

#[test]
fn each_engine_module_uses_only_lower_layers() {
    let source = root().join("engine/src");
    let modules = engine_layers();
    assert!(modules.len() >= 9, "{modules:?}");
    let position = |module: &str| modules.iter().position(|m| m == module);

    let mut uses = 0;
    for (path, text) in files(&[".rs"]) {
        let Ok(inside) = path.strip_prefix(&source) else { continue };
        let first = inside.components().next().expect("a name").as_os_str().to_string_lossy().into_owned();
        let module = first.strip_suffix(".rs").unwrap_or(&first).to_owned();
        // These only re-export.
        if module == "lib" || module == "internals" {
            continue;
        }

        let own = position(&module).unwrap_or_else(|| panic!("{} is not declared in lib.rs", path.display()));
        for (line, used) in modules_used(&text, &modules) {
            assert!(position(used) <= Some(own), "{}:{line}: {module} must not use {used}", path.display());
            uses += 1;
        }
    }
    assert!(uses > 50, "{uses} uses found");
}

#[test]
fn a_use_of_a_layer_is_found_in_every_form() {
    let modules = engine_layers();
    let sample =
        "use crate::io::{Storage, read};\nuse crate::{batch, log::X};\nfn f() { crate::error::Error }";
    let seen = modules_used(sample, &modules);
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), [(1, "io"), (2, "batch"), (2, "log"), (3, "error")]);

    let long_list = "use crate::{\n    batch::{X, error},\n    log::Y,\n};";
    assert_eq!(Vec::from_iter(modules_used(long_list, &modules)), [(2, "batch"), (3, "log")]);

    let inline_tests = "mod tests {\n    use crate::log::X;\n}";
    assert_eq!(Vec::from_iter(modules_used(inline_tests, &modules)), [(2, "log")]);
}

/// The [`numbered_paths`] of a file, without their numbers and without its inline tests.
fn paths(text: &str) -> Vec<String> {
    let lines = code(text).take_while(|(_, line)| !line.ends_with("mod tests {"));
    numbered_paths(lines).into_iter().map(|(_, path)| path).collect()
}

/// The paths that start with `crate` or `super`, and all imports, each with its line number.
/// `use a::{b, c::d as e}` gives `a::b` and `a::c::d`.
fn numbered_paths<'a>(lines: impl Iterator<Item = (usize, &'a str)>) -> Vec<(usize, String)> {
    let mut paths = Vec::new();
    // The prefixes of the open lists of a `use`.
    let mut lists: Vec<String> = Vec::new();
    let mut is_import = false;

    for (number, line) in lines {
        let is_separator = |c: char| !c.is_alphanumeric() && !matches!(c, '_' | ':');
        // A piece is a word or path with the one character that ends it, such as `a::{` or `b,`.
        for piece in line.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            let path = format!("{}{word}", lists.last().map_or("", String::as_str));
            let is_in_crate = word.starts_with("crate::") || word.starts_with("super::");
            if piece == "use " {
                is_import = true;
            } else if is_import && piece.ends_with('{') {
                lists.push(path);
            } else if is_in_crate || (is_import && !word.is_empty()) {
                paths.push((number, path));
            }

            if piece.ends_with('}') {
                lists.pop();
            }
            is_import &= !piece.ends_with(';');
        }
    }
    paths
}

/// The import cycles among the files of one directory. `sources` has each file by its path below the crate's root.
fn sibling_cycles(sources: &BTreeMap<PathBuf, String>) -> Vec<String> {
    let mut graph = Graph::new();
    for (file, text) in sources {
        // A `mod.rs` is the parent of the files beside it. A `tests.rs` only tests.
        if ["mod.rs", "tests.rs"].iter().any(|name| file.ends_with(name)) {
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
            if let Some(used) =
                siblings.find(|sibling| sources.contains_key(sibling)).filter(|used| used != file)
            {
                graph.entry(module_in(file)).or_default().insert(module_in(&used));
            }
        }
    }
    graph.keys().filter_map(|start| shortest_cycle(&graph, start)).collect()
}

#[test]
fn the_sibling_files_of_the_engine_have_no_import_cycle() {
    let source = root().join("engine/src");
    let inside = |(path, text): (PathBuf, String)| Some((path.strip_prefix(&source).ok()?.to_owned(), text));
    let sources: BTreeMap<_, _> = files(&[".rs"]).into_iter().filter_map(inside).collect();
    assert!(sources.len() > 300, "{} files found", sources.len());

    let cycles = sibling_cycles(&sources);
    assert!(cycles.is_empty(), "move what these share to one of them, or to a new file: {cycles:#?}");
}

#[test]
fn a_cycle_of_three_siblings_is_found_in_every_form() {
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
            ("log/a.rs", "use super::between::Between;"),
            ("log/between.rs", "use super::b::B;"),
            ("log/b.rs", import),
            ("log/c.rs", ""),
        ];
        let sources = sources.map(|(path, text)| (PathBuf::from(path), text.to_owned()));
        let cycle = "log::a -> log::between -> log::b -> log::a";
        assert_eq!(sibling_cycles(&sources.into()), Vec::from_iter(is_found.then_some(cycle)), "{import}");
    }
}

/// A module's path below its crate's root, such as `["commands", "dump"]`.
type Module = Vec<String>;

/// The modules that each module uses.
type Graph = BTreeMap<Module, BTreeSet<Module>>;

/// The module that a file holds. `file` is relative to the crate's `src`.
fn module_in(file: &Path) -> Module {
    let file = file.with_extension("");
    let names = file.iter().map(|name| name.to_string_lossy().into_owned());
    names.filter(|name| name != "mod" && name != "lib").collect()
}

/// The module that defines what `path` names in the module `user`. A path into another crate gives `user` itself.
///
/// `imports` has the [`paths`] of every module.
fn defining_module(imports: &BTreeMap<Module, Vec<String>>, user: &Module, path: &str) -> Module {
    let mut module = user.clone();
    for name in path.split("::") {
        let child = [&module[..], &[name.to_owned()]].concat();
        match name {
            "crate" => module.clear(),
            "super" => _ = module.pop(),
            "self" => {}
            _ if imports.contains_key(&child) => module = child,
            _ => return exporting_module(imports, module, name),
        }
    }
    module
}

/// The module below `parent` from which `parent` re-exports `item`, or else `parent`.
fn exporting_module(imports: &BTreeMap<Module, Vec<String>>, parent: Module, item: &str) -> Module {
    for import in imports.get(&parent).into_iter().flatten() {
        let Some((first, rest)) = import.trim_start_matches("self::").split_once("::") else { continue };
        let child = [&parent[..], &[first.to_owned()]].concat();
        if rest.rsplit("::").next() == Some(item) && imports.contains_key(&child) {
            return defining_module(imports, &child, rest);
        }
    }
    parent
}

/// The dependencies among the files of a crate. `sources` has each file by its path below `src`.
fn import_graph(sources: &BTreeMap<PathBuf, String>) -> Graph {
    let mut imports = BTreeMap::new();
    for (file, text) in sources {
        if file.to_string_lossy().ends_with("tests.rs") {
            continue;
        }
        // A re-export that keeps an old path working is not a dependency.
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("pub use crate::")).collect();
        imports.insert(module_in(file), paths(&lines.join("\n")));
    }

    let mut graph = Graph::new();
    for (user, imported) in &imports {
        let used = imported.iter().map(|path| defining_module(&imports, user, path));
        // A module consists of the files below it, so it and they may use each other.
        graph.insert(user.clone(), used.filter(|used| !used.starts_with(user)).collect());
    }
    graph
}

/// Merges the files of each top-level module into one node.
fn top_level(graph: &Graph) -> Graph {
    let top = |module: &Module| -> Module { module.iter().take(1).cloned().collect() };
    let mut merged = Graph::new();
    for (user, used) in graph {
        let user = top(user);
        let others: Vec<Module> = used.iter().map(top).filter(|used| *used != user).collect();
        merged.entry(user).or_default().extend(others);
    }
    merged
}

/// The shortest cycle in which `start` is the least module, as `a -> b -> a`.
fn shortest_cycle(graph: &Graph, start: &Module) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut routes = VecDeque::from([(start, start.join("::"))]);
    while let Some((last, route)) = routes.pop_front() {
        for next in graph.get(last).into_iter().flatten() {
            let route = format!("{route} -> {}", next.join("::"));
            if next == start {
                return Some(route);
            }
            if next > start && seen.insert(next) {
                routes.push_back((next, route));
            }
        }
    }
    None
}

/// The import cycles of a crate: first those among its files, and then those among its top-level modules.
fn import_cycles(sources: &BTreeMap<PathBuf, String>) -> Vec<String> {
    let files = import_graph(sources);
    let mut cycles = Vec::new();
    for graph in [&files, &top_level(&files)] {
        cycles.extend(graph.keys().filter_map(|start| shortest_cycle(graph, start)));
    }
    cycles
}

#[test]
fn no_crate_of_the_tools_has_an_import_cycle() {
    let tools = root().join("tools");
    let mut crates: BTreeMap<PathBuf, BTreeMap<PathBuf, String>> = BTreeMap::new();
    for (path, text) in files(&[".rs"]) {
        let Ok(path) = path.strip_prefix(&tools) else { continue };
        let Some(source) = path.ancestors().find(|directory| directory.ends_with("src")) else { continue };
        let file = path.strip_prefix(source).expect("an ancestor");
        crates.entry(source.to_owned()).or_default().insert(file.to_owned(), text);
    }
    assert!(crates.len() >= 4, "{:?}", crates.keys());

    let uses: usize = import_graph(&crates[Path::new("src")]).values().map(BTreeSet::len).sum();
    assert!(uses > 500, "{uses} uses found");

    let mut cycles = Vec::new();
    for (source, sources) in &crates {
        let in_crate = import_cycles(sources).into_iter();
        cycles.extend(in_crate.map(|cycle| format!("tools/{}: {cycle}", source.display())));
    }
    assert!(cycles.is_empty(), "move what these share to one of them, or to a new file: {cycles:#?}");
}

#[test]
fn no_command_imports_another() {
    let source = root().join("tools/src");
    let in_crate = files(&[".rs"]).into_iter();
    let sources =
        in_crate.filter_map(|(path, text)| Some((path.strip_prefix(&source).ok()?.to_owned(), text)));
    let command_of = |module: &Module| module.get(1).filter(|_| module[0] == "commands").cloned();

    let mut imports = Vec::new();
    for (user, used) in import_graph(&sources.collect()) {
        let Some(command) = command_of(&user) else { continue };
        let others = used.iter().filter(|used| command_of(used).is_some_and(|other| other != command));
        imports.extend(others.map(|used| format!("{} -> {}", user.join("::"), used.join("::"))));
    }
    assert!(imports.is_empty(), "move what these share to tools/src/diagnosis: {imports:#?}");
}

#[test]
fn an_import_cycle_is_found_among_files_and_among_top_level_modules() {
    let among_files = "log::a -> log::b -> log::c -> log::a";
    let among_modules = "log -> tool -> log";
    for (import, cycle) in [
        ("use super::a::A;", Some(among_files)),
        ("use super::{a, d::D};", Some(among_files)),
        ("use crate::log::A;", Some(among_files)),
        ("use crate::A;", Some(among_files)),
        ("fn f() { super::a::g() }", Some(among_files)),
        ("use crate::tool::Tool;", Some(among_modules)),
        ("use super::{d::A, DefinedInParent};", None),
        ("use std::a::A;", None),
        ("pub use crate::tool::Tool;", None),
        ("#[cfg(test)]\nmod tests {\n    use crate::log::a::A;\n}", None),
    ] {
        let sources = [
            ("lib.rs", "pub use log::A;"),
            ("log/mod.rs", "pub use self::a::A;"),
            ("log/a.rs", "use super::b::B;"),
            ("log/b.rs", "use super::c::C;"),
            ("log/c.rs", import),
            ("log/d.rs", ""),
            ("tool.rs", "use crate::log::d::D;"),
        ];
        let sources = sources.map(|(path, text)| (PathBuf::from(path), text.to_owned()));
        assert_eq!(import_cycles(&sources.into()), Vec::from_iter(cycle), "{import}");
    }
}
