//! A directory that is removed when dropped. It uses `caravel_tree`, because symlinks let a layer
//! nest directories to any depth.

use std::path::PathBuf;

pub(crate) struct Scratch(pub PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = caravel_tree::remove(&self.0);
    }
}
