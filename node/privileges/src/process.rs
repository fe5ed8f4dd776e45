//! Irreversibly changes this process's user and capabilities.

use std::io;

use caps::{CapSet, Capability, CapsHashSet};
use nix::sys::prctl;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};

use crate::seccomp;

/// Confines one of a node's network services, such as the DNS server. The process switches to
/// `user`, keeps only the capabilities in `keep`, and may make only the system calls that are
/// needed to serve connections.
pub fn confine(user: Option<u32>, keep: &[Capability]) -> io::Result<()> {
    limit_bounding_set(keep)?;
    if let Some(id) = user {
        let (uid, gid) = (Uid::from_raw(id), Gid::from_raw(id));
        prctl::set_keepcaps(true)?;
        setgroups(&[])?;
        setresgid(gid, gid, gid)?;
        setresuid(uid, uid, uid)?;
        prctl::set_keepcaps(false)?;
    }
    limit_capabilities(keep)?;
    prctl::set_dumpable(false)?;
    prctl::set_no_new_privs()?;
    seccomp::allow_only_serving().map_err(io::Error::other)
}

/// Restricts a control plane server, less strictly than [`confine`]. The process keeps its user,
/// but loses the capabilities that are not in `keep` and the system calls that administer a
/// machine.
pub fn restrict(keep: &[Capability]) -> io::Result<()> {
    limit_bounding_set(keep)?;
    limit_capabilities(keep)?;
    prctl::set_no_new_privs()?;
    seccomp::deny_administration().map_err(io::Error::other)
}

/// Reduces the bounding set to `keep`. This is skipped if the process lacks `CAP_SETPCAP`, and then
/// `no_new_privs` alone keeps the process from regaining capabilities.
fn limit_bounding_set(keep: &[Capability]) -> io::Result<()> {
    let own = |set| caps::read(None, set).map_err(io::Error::other);
    if !own(CapSet::Effective)?.contains(&Capability::CAP_SETPCAP) {
        return Ok(());
    }
    for capability in own(CapSet::Bounding)? {
        if !keep.contains(&capability) {
            caps::drop(None, CapSet::Bounding, capability).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

/// Reduces the capability sets to `keep`. The inheritable and ambient sets also retain `keep`, so
/// that a non-root server still has these capabilities after it re-executes itself.
fn limit_capabilities(keep: &[Capability]) -> io::Result<()> {
    let kept = |set| -> io::Result<CapsHashSet> {
        let mut own = caps::read(None, set).map_err(io::Error::other)?;
        own.retain(|capability| keep.contains(capability));
        Ok(own)
    };
    let permitted = kept(CapSet::Permitted)?;
    for (set, value) in [
        (CapSet::Inheritable, &kept(CapSet::Inheritable)?),
        (CapSet::Effective, &permitted),
        (CapSet::Permitted, &permitted),
    ] {
        caps::set(None, set, value).map_err(io::Error::other)?;
    }
    Ok(())
}
