//! The identity of an object: its name, UID, labels and key in the store.

pub mod generate;
pub mod key;
pub mod meta;
pub mod object_meta;
pub mod shared;
