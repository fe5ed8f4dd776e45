//! The commands that set a machine up, upgrade it or remove Caravel from it, and those that work on
//! its node's files.

pub mod check;
pub mod cni_plugin;
pub mod data_directory;
pub mod image;
pub mod install;
pub mod migrate;
mod processes;
pub mod uninstall;
pub mod upgrade;
