//! The storage controllers: the binding, provisioning, attachment, protection and reclaiming of PersistentVolumes and
//! their claims.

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
