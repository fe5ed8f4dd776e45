//! Starts the thread that writes the audit log.

use super::Writer;

/// Starts the writer, which runs until the server is dropped. It gets a thread and not a task,
/// because writing to a disk blocks.
pub(crate) fn writer(writer: Writer) -> std::io::Result<()> {
    caravel_host::spawn_thread("audit-log", || writer.run()).map(drop)
}
