//! Run sizes. Tests are short by default; `REDRIVE_DEEP=1` selects the long runs.

use std::env;

/// Returns whether `REDRIVE_DEEP` asks for the long runs.
pub fn is_deep() -> bool {
    env::var_os("REDRIVE_DEEP").is_some_and(|value| !value.is_empty() && value != "0")
}

/// Returns `quick` by default and `deep` in a long run.
pub fn scaled<T>(quick: T, deep: T) -> T {
    if is_deep() { deep } else { quick }
}
