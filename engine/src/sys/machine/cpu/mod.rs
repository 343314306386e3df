//! Run-time selection of CPU-specific code.
//!
//! A release runs on any CPU of its architecture. Hot loops are written once, as [`Work`] over the [`Cpu`] trait, and
//! compiled again for each instruction set. Each version is a *CPU path*: AVX-512, AVX2, NEON or portable. [`CpuKind`]
//! selects the one to run.
//!
//! Read `ops` for the traits, `portable` for their simplest implementation, and then `dispatch`.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
mod dispatch;
pub(crate) mod loops;
#[cfg(target_arch = "aarch64")]
mod neon;
mod ops;
mod portable;

#[cfg(test)]
mod tests;

pub(crate) use dispatch::CpuKind;
pub use dispatch::{CpuPath, ParseCpuPathError};
pub(crate) use ops::{BLOCK, Cpu, Work, padded_block, prefix_mask};
pub(crate) use portable::is_like;
