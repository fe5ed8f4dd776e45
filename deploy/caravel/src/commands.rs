//! The commands that run to completion, one module each. Long-running processes are in `daemons`.

pub(crate) mod certificate;
pub(crate) mod chaos;
pub(crate) mod check;
pub(crate) mod cluster_reset;
pub(crate) mod cni_plugin;
pub(crate) mod data_directory;
pub(crate) mod datastore;
pub(crate) mod doctor;
pub(crate) mod explain_pending;
pub(crate) mod image;
pub(crate) mod install;
pub(crate) mod kubeconfig;
pub(crate) mod lab;
pub(crate) mod logs;
pub(crate) mod member;
pub(crate) mod migrate;
pub(crate) mod progress;
pub(crate) mod snapshot;
pub(crate) mod token;
pub(crate) mod ui;
pub(crate) mod uninstall;
pub(crate) mod upgrade;
pub(crate) mod volume;
