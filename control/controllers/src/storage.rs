//! Controllers of what outlives pods: volumes, the claims that they are bound to, and the directories of local-path.

mod actions;
pub mod attach;
pub mod binding;
pub mod claim;
pub mod ephemeral;
pub mod indexes;
pub mod local_path;
pub mod matching;
pub mod migration;
pub mod protection;
pub mod reclaim;
pub mod recycler;
pub mod shared_fs;
#[cfg(test)]
mod tests;
pub mod volume;
