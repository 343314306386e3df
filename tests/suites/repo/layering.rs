//! The dependencies in the engine and in each crate of the tools point one way, so that each can be read from the
//! bottom up.
//!
//! Three rules are checked on the source text:
//!
//! - A layer of the engine uses only those that `lib.rs` declares before it, and so does a part of `store`.
//! - The files and directories in one directory have no import cycle, at any depth.
//! - No command imports another.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use super::tidy::{code, declared_module, files, root};

/// The paths that start with `crate` or `super`, and all imports of a file, without its inline tests.
/// `use a::{b, c::d as e}` gives `a::b` and `a::c::d`.
fn paths(text: &str) -> Vec<String> {
    let mut paths = Vec::new();
    // The prefixes of the open lists of a `use`.
    let mut lists: Vec<String> = Vec::new();
    let mut is_import = false;

    for (_, line) in code(text).take_while(|(_, line)| !line.ends_with("mod tests {")) {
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
        imports.insert(module_in(file), paths(text));
    }

    let mut graph = Graph::new();
    for (user, imported) in &imports {
        let used = imported.iter().map(|path| defining_module(&imports, user, path));
        // A module consists of the files below it, so it and they may use each other.
        graph.insert(user.clone(), used.filter(|used| !used.starts_with(user)).collect());
    }
    graph
}

/// The dependencies among the entries of each directory. A use of one module by another counts for the two entries, of the
/// deepest directory that has both, in which they are.
fn among_siblings(graph: &Graph) -> Graph {
    let mut siblings = Graph::new();
    for (user, all_used) in graph {
        for used in all_used {
            let depth = user.iter().zip(used).take_while(|(one, other)| one == other).count();
            if let (Some(user), Some(used)) = (user.get(..=depth), used.get(..=depth)) {
                siblings.entry(user.to_vec()).or_default().insert(used.to_vec());
            }
        }
    }
    siblings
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

fn import_cycles(sources: &BTreeMap<PathBuf, String>) -> Vec<String> {
    let graph = among_siblings(&import_graph(sources));
    graph.keys().filter_map(|start| shortest_cycle(&graph, start)).collect()
}

/// The source files of a crate, each by its path below the directory `source`.
fn sources_in(source: &str) -> BTreeMap<PathBuf, String> {
    let source = root().join(source);
    let inside = |(path, text): (PathBuf, String)| Some((path.strip_prefix(&source).ok()?.to_owned(), text));
    files(&[".rs"]).into_iter().filter_map(inside).collect()
}

#[test]
fn each_layer_of_the_engine_and_of_the_store_uses_only_lower_ones() {
    let sources = sources_in("engine/src");
    let graph = among_siblings(&import_graph(&sources));

    for file in ["lib.rs", "store/mod.rs"].map(Path::new) {
        let parent = module_in(file);
        let declared = sources[file].lines().filter_map(declared_module);
        let layers = Vec::from_iter(declared.map(|name| [&parent[..], &[name.to_owned()]].concat()));

        let mut uses = 0;
        for (position, layer) in layers.iter().enumerate() {
            for used in graph.get(layer).into_iter().flatten() {
                assert!(layers[..position].contains(used), "{layer:?} must not use {used:?}");
                uses += 1;
            }
        }
        assert!(uses > 30, "{uses} uses found below {}", file.display());
    }
}

/// Unlike the graph, this covers unit tests. And the graph cannot follow a path through a module that `lib.rs` defines.
#[test]
fn the_engine_names_no_higher_layer_and_no_exporting_module() {
    let sources = sources_in("engine/src");
    let layers = Vec::from_iter(sources[Path::new("lib.rs")].lines().filter_map(declared_module));

    for (file, text) in &sources {
        let Some(own) = layers.iter().position(|layer| file.starts_with(layer)) else { continue };
        for name in layers[own + 1..].iter().chain(&["segment", "producer_state"]) {
            let path = format!("crate::{name}::");
            let found = code(text).find(|(_, line)| line.contains(&path));
            assert_eq!(found, None, "{} must not use {path}", file.display());
        }
    }
}

#[test]
fn no_directory_has_an_import_cycle() {
    for source in [
        "engine/src",
        "tools/src",
        "tools/server/src",
        "tools/security/src",
        "tools/wire/src",
        "tools/replay/src",
    ] {
        let sources = sources_in(source);
        assert!(sources.len() > 1, "{source} has no modules");

        let cycles = import_cycles(&sources);
        assert!(
            cycles.is_empty(),
            "{source}: move what these share to one of them, or to a new file: {cycles:#?}"
        );
    }
}

#[test]
fn no_command_imports_another() {
    let command_of = |module: &Module| module.get(1).filter(|_| module[0] == "commands").cloned();

    let mut imports = Vec::new();
    for (user, used) in import_graph(&sources_in("tools/src")) {
        let Some(command) = command_of(&user) else { continue };
        let others = used.iter().filter(|used| command_of(used).is_some_and(|other| other != command));
        imports.extend(others.map(|used| format!("{} -> {}", user.join("::"), used.join("::"))));
    }
    assert!(imports.is_empty(), "move what these share to tools/src/diagnosis: {imports:#?}");
}

#[test]
fn an_import_cycle_is_found_at_every_depth() {
    let among_files = "log::a -> log::b -> log::c -> log::a";
    let among_modules = "log -> tool -> log";
    let with_directory = "log::c -> log::inner -> log::c";
    for (import, cycle) in [
        ("use super::a::A;", Some(among_files)),
        ("use super::{a, d::D};", Some(among_files)),
        ("use crate::log::A;", Some(among_files)),
        ("use crate::A;", Some(among_files)),
        ("fn f() { super::a::g() }", Some(among_files)),
        ("use crate::tool::Tool;", Some(among_modules)),
        ("use super::{\n    d::{D, self},\n    A as Other,\n};", Some(among_files)),
        ("use super::inner::x::X;", Some(with_directory)),
        ("/// See [`super::a::A`].", None),
        ("use super::{d::A, DefinedInParent};", None),
        ("use std::a::A;", None),
        ("#[cfg(test)]\nmod tests {\n    use crate::log::a::A;\n}", None),
    ] {
        let sources = [
            ("lib.rs", "pub use log::A;"),
            ("log/mod.rs", "pub use self::a::A;"),
            ("log/a.rs", "use super::b::B;"),
            ("log/b.rs", "use super::c::C;"),
            ("log/c.rs", import),
            ("log/d.rs", ""),
            ("log/inner/mod.rs", ""),
            ("log/inner/x.rs", ""),
            ("log/inner/y.rs", "use crate::log::c::C;"),
            ("tool.rs", "use crate::log::d::D;"),
        ];
        let sources = sources.map(|(path, text)| (PathBuf::from(path), text.to_owned()));
        assert_eq!(import_cycles(&sources.into()), Vec::from_iter(cycle), "{import}");
    }
}
