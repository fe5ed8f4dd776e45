//! Keeps CEL compilation and evaluation, which can take seconds, from blocking a server's few async
//! workers.

/// Runs `work` on a large stack, while another thread takes over this worker's tasks.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    caravel_host::blocking(|| caravel_cel::with_stack(work))
}
