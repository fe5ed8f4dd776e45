//! The *executors*, which carry out the steps that are planned for a pod. A *step* is one action on
//! a pod, such as pulling an image or starting a container. Executors decide nothing about the
//! pod's lifecycle, and only return results.
//!
//! A step may be dropped at any await and started again. It reaches the kernel through `Runtime`,
//! `Images`, `Attacher`, `Mounter` and `MachineInfo`, which have fakes. Only CNI plugins and
//! `apparmor_parser` are run directly.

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
