//! Compiling and running rules can take seconds, and a server has few workers.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` on a large stack, while another thread takes over this worker's tasks.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let work = || caravel_cel::with_stack(work);
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
