//! Hides mounts whose paths are not UTF-8. libcontainer fails on a mount table with such a path, and any pod can cause one by renaming the
//! directory behind its `subPath`.

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

/// If there are such mounts, moves this process into a mount namespace without them. The process must be single-threaded.
pub fn hide_undecodable() -> std::io::Result<()> {
    let table = caravel_tree::mounts::table()?;
    if std::str::from_utf8(&table).is_ok() {
        return Ok(());
    }
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    for (path, line) in caravel_tree::mounts::mount_points(&table) {
        if std::str::from_utf8(line).is_err() {
            let _ = umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
        }
    }
    Ok(())
}
