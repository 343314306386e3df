//! Detects which CPU paths this machine supports, and runs a loop in the version that was compiled for one.

use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

#[cfg(target_arch = "aarch64")]
use super::neon::Neon;
use super::ops::{Cpu, Work};
use super::portable::Portable;
#[cfg(target_arch = "x86_64")]
use super::{avx2::Avx2, avx512::Avx512};
#[cfg(target_arch = "x86_64")]
use crate::sys::machine::clmul;
use crate::sys::machine::crc::Crc;

/// The instruction set of replay's inner loops. Every path makes the same checks and gives the same result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CpuPath {
    /// The fastest path that this CPU supports.
    #[default]
    Auto,
    /// x86-64 with AVX-512 (F, BW, DQ, VL) and VPCLMULQDQ: Intel servers since Ice Lake, and AMD since Zen 4.
    ///
    /// For tests, a build with debug assertions emulates a missing VPCLMULQDQ. [`Auto`](Self::Auto) never selects that.
    Avx512,
    /// x86-64 with AVX2, BMI2 and PCLMULQDQ: Intel since Haswell, and AMD since Zen.
    Avx2,
    /// AArch64 with the CRC and PMULL extensions.
    Neon,
    /// Any CPU. The checksum still uses CRC instructions where they exist.
    Portable,
}

impl CpuPath {
    /// Every choice, supported or not.
    pub const ALL: [Self; 5] = [Self::Auto, Self::Avx512, Self::Avx2, Self::Neon, Self::Portable];

    /// `auto`, `avx512`, `avx2`, `neon` or `portable`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Avx512 => "avx512",
            Self::Avx2 => "avx2",
            Self::Neon => "neon",
            Self::Portable => "portable",
        }
    }

    /// Whether this CPU can run the path.
    pub fn is_supported(self) -> bool {
        CpuKind::select(self).is_ok()
    }
}

impl fmt::Display for CpuPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The text is not the name of a [`CpuPath`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown CPU path {0:?}; use auto, avx512, avx2, neon or portable")]
pub struct ParseCpuPathError(String);

impl FromStr for CpuPath {
    type Err = ParseCpuPathError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|path| path.name().eq_ignore_ascii_case(text));
        found.ok_or_else(|| ParseCpuPathError(text.to_owned()))
    }
}

/// A path that this CPU supports.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CpuKind {
    #[cfg(target_arch = "x86_64")]
    Avx512(Avx512),
    #[cfg(target_arch = "x86_64")]
    Avx2(Avx2),
    #[cfg(target_arch = "aarch64")]
    Neon(Neon),
    Portable(Portable),
}

impl CpuKind {
    /// The fastest supported path.
    pub(crate) fn detect() -> Self {
        static KIND: OnceLock<CpuKind> = OnceLock::new();
        *KIND.get_or_init(|| Self::all()[0])
    }

    /// Every supported path, fastest first.
    pub(crate) fn all() -> Vec<Self> {
        let kinds = [
            #[cfg(target_arch = "x86_64")]
            Avx512::detect().filter(|_| clmul::is_native()).map(Self::Avx512),
            #[cfg(target_arch = "x86_64")]
            Avx2::detect().map(Self::Avx2),
            #[cfg(target_arch = "aarch64")]
            Neon::detect().map(Self::Neon),
            Some(Self::Portable(Portable(Crc::scalar().unwrap_or_else(Crc::portable)))),
            #[cfg(target_arch = "x86_64")]
            Avx512::detect().filter(|_| !clmul::is_native()).map(Self::Avx512),
        ];
        kinds.into_iter().flatten().collect()
    }

    /// The requested path, or a message that lists the supported ones.
    pub(crate) fn select(path: CpuPath) -> Result<Self, String> {
        let all = Self::all();
        all.iter().copied().find(|kind| path == CpuPath::Auto || kind.path() == path).ok_or_else(|| {
            let is_listed = |path: &CpuPath| all.iter().any(|kind| kind.path() == *path);
            let names: Vec<_> = CpuPath::ALL.into_iter().filter(is_listed).map(CpuPath::name).collect();
            format!("this CPU does not support the {path} path; use {} or auto", names.join(", "))
        })
    }

    pub(crate) fn path(self) -> CpuPath {
        match self {
            #[cfg(target_arch = "x86_64")]
            Self::Avx512(_) => CpuPath::Avx512,
            #[cfg(target_arch = "x86_64")]
            Self::Avx2(_) => CpuPath::Avx2,
            #[cfg(target_arch = "aarch64")]
            Self::Neon(_) => CpuPath::Neon,
            Self::Portable(_) => CpuPath::Portable,
        }
    }

    /// The name of the path's CRC kernel.
    pub(crate) fn crc_name(self) -> &'static str {
        // Only the AVX-512 path has a vector kernel. The others use CRC instructions if the CPU has them.
        let kernel = match self.path() {
            #[cfg(target_arch = "x86_64")]
            CpuPath::Avx512 => Crc::vector(),
            _ => Crc::scalar(),
        };
        kernel.unwrap_or_else(Crc::portable).name()
    }

    /// Runs the version of `work` that was compiled for this path.
    #[inline]
    pub(crate) fn run<W: Work>(self, work: W) -> W::Output {
        fn on<W: Work>(cpu: impl Cpu, work: W) -> W::Output {
            cpu.call(
                W::Loop::default(),
                #[inline(always)]
                || work.run(cpu),
            )
        }
        match self {
            #[cfg(target_arch = "x86_64")]
            Self::Avx512(cpu) => on(cpu, work),
            #[cfg(target_arch = "x86_64")]
            Self::Avx2(cpu) => on(cpu, work),
            #[cfg(target_arch = "aarch64")]
            Self::Neon(cpu) => on(cpu, work),
            Self::Portable(cpu) => on(cpu, work),
        }
    }
}
