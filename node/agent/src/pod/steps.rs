//! The executors of a pod's steps, one for each job. They decide nothing about the pod's lifecycle, and only return results.
//!
//! A step may be dropped at any await and started again. It reaches the kernel through `Runtime`, `Images`, `Attacher`, `Mounter` and
//! `MachineInfo`, which have fakes. CNI plugins and `apparmor_parser` are the exceptions.

pub(crate) mod cni;
pub(crate) mod container_spec;
pub(crate) mod environment;
pub(crate) mod image;
pub(crate) mod logs;
pub(crate) mod network;
pub(super) mod probe;
pub(crate) mod sandbox;
pub(super) mod sandbox_files;
pub(crate) mod start;
pub(crate) mod status_writer;
pub(crate) mod stop;
pub(crate) mod storage;
mod verified_images;
pub(crate) mod volumes;
