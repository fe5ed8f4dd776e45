//! A temporary directory that is removed when dropped. It uses `caravel_tree` instead of
//! `remove_dir_all`, because an image layer that is unpacked in it can nest directories to any
//! depth.

use std::path::PathBuf;

pub(crate) struct Scratch(pub PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = caravel_tree::remove(&self.0);
    }
}
