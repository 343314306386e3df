//! The scenarios of `bench all`. To add one, declare its module and list it in `registry!`.

mod scaling;

macro_rules! registry {
    ($($module:ident,)*) => {
        /// Every scenario, in the order of runs and reports.
        pub const ALL: &[crate::suite::Benchmark] = &[$($module::BENCHMARK),*];
    };
}

registry! {
    scaling,
}
