//! Local persistence: record formats, encryption at rest, the disk thread, and recovery at start.

pub(crate) mod backend;
pub(crate) mod disk_space;
pub(crate) mod durable;
pub(crate) mod encryption;
pub(crate) mod guard;
pub(crate) mod io;
pub(crate) mod open;
pub(crate) mod record;
pub(crate) mod repair;
