//! Gives redrive's programs and tests the same features of their shared dependencies. It has no code.
//!
//! Cargo builds a dependency with the features that the selected packages ask for. If two commands select packages that
//! differ in one feature, it compiles that dependency again, and every crate that uses it, such as the engine and the
//! CLI. So the manifest of this crate asks for the union of those features.
//! The engine does not depend on it, so embedders get none of these features.
//!
//! `.ci/run same-features` prints the crates whose features differ between two selections.
