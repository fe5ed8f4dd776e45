//! Keeps CEL compilation and evaluation, which can take seconds, from blocking a server's few async
//! workers.

/// Runs `work` on a stack that is large enough for CEL. Meanwhile, another thread takes over the
/// async tasks of the current worker thread.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    caravel_host::blocking(|| caravel_cel::with_stack(work))
}
