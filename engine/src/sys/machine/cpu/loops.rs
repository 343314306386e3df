//! The names of the loops that are compiled for each CPU path.
//!
//! A CPU path is an instruction set, such as AVX2. Each hot loop runs inside a function that enables those
//! instructions.
//!
//! A profiler names a sample after that function, and a symbol omits the function's type arguments. With one generic
//! function, all loops would have the same name. So each loop gets functions of its own, such as
//! `<loops::CheckCrcs as Loop>::avx2`.
#![expect(unsafe_code, reason = "instructions that the build's baseline lacks")]

/// Runs a loop with the instructions of each CPU path enabled. The loop, `inner`, must be `#[inline(always)]`.
pub(crate) trait Loop: Default {
    /// # Safety
    /// `Avx512::detect` must have succeeded.
    #[cfg(target_arch = "x86_64")]
    unsafe fn avx512<T>(inner: impl FnOnce() -> T) -> T;

    /// # Safety
    /// `Avx2::detect` must have succeeded.
    #[cfg(target_arch = "x86_64")]
    unsafe fn avx2<T>(inner: impl FnOnce() -> T) -> T;

    /// # Safety
    /// `Neon::detect` must have succeeded.
    #[cfg(target_arch = "aarch64")]
    unsafe fn neon<T>(inner: impl FnOnce() -> T) -> T;

    fn portable<T>(inner: impl FnOnce() -> T) -> T;
}

macro_rules! loops {
    ($($name:ident),* $(,)?) => {$(
        #[derive(Default)]
        pub(crate) struct $name;

        impl Loop for $name {
            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,pclmulqdq")]
            // With debug assertions, `machine::clmul` may emulate this feature.
            #[cfg_attr(not(debug_assertions), target_feature(enable = "vpclmulqdq"))]
            #[target_feature(enable = "sse4.2,popcnt,lzcnt,movbe,bmi1,bmi2")]
            unsafe fn avx512<T>(inner: impl FnOnce() -> T) -> T {
                inner()
            }

            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx2,pclmulqdq,sse4.2,popcnt,lzcnt,movbe,bmi1,bmi2")]
            unsafe fn avx2<T>(inner: impl FnOnce() -> T) -> T {
                inner()
            }

            #[cfg(target_arch = "aarch64")]
            #[target_feature(enable = "neon,crc,aes")]
            unsafe fn neon<T>(inner: impl FnOnce() -> T) -> T {
                inner()
            }

            #[inline(never)]
            fn portable<T>(inner: impl FnOnce() -> T) -> T {
                inner()
            }
        }
    )*};
}

// The scan of `__transaction_state`.
loops!(ReadRun, FrameBatches, CheckCrcs, CheckValues, MergeIds, CopyIds, HashIds, ReadTombstones);
// Later reads of that log.
loops!(ReadEntries, WalkRecords, CheckRuns);
// The scan of `__consumer_offsets`.
loops!(ReadOffsetBatches, ReadOffsetCommits, ApplyOffsets, ApplyCachedOffsets, ApplyPrefetchedOffsets);
loops!(DropRepeatedOffsets);
// The scan of a table.
loops!(ReadTableBatches, ReadTableRecords, HashKey);
// A user's reads.
loops!(ReadCommitted, ReadCommittedBatches, IterateTable);
// The hash index.
loops!(Upsert, ProbeIndex, UpdateIndex, ListIds, WriteNotes, SearchIndex, SearchCheckpoint);
// Compaction, verification and appends.
loops!(ScanKeys, ScanSingleKeys, CheckCleanedBatches, VerifyBatches, SealMarkers);
#[cfg(test)]
loops!(Test);
