//! Mounts volumes on NFS, CephFS and GlusterFS, and checks that they can still be read.

pub mod clients;
pub mod guarantees;
pub mod health;
pub mod nfs;
pub mod probe;
pub mod shared;
