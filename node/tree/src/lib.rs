//! Removes, measures and visits directory trees that a tenant wrote: volumes, writable layers, image layers.
//!
//! Such a tree can have any depth, and can change while it is read. So this crate does not recurse
//! and does not build paths. It follows no symlink below the top directory, and enters no mount. A
//! tree that is a million directories deep needs fewer than 80 open files. Use it in place of
//! `std::fs::remove_dir_all`. Every function blocks.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod mounts;
mod remove;
#[cfg(test)]
mod tests;
mod usage;
mod walk;

pub use remove::{empty, remove, remove_at};
pub use usage::{Usage, usage};
pub use walk::{Entry, walk};
