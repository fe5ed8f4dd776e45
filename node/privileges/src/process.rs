//! Changes this process's user and capabilities, for good.

use std::io;

use caps::{CapSet, Capability, CapsHashSet};
use nix::sys::prctl;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};

use crate::seccomp;

/// For a node's service: becomes `user`, with only the capabilities in `keep` and the system calls of a network server.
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

/// For a server, which keeps its user: drops the other capabilities, and the system calls that administer a machine.
pub fn restrict(keep: &[Capability]) -> io::Result<()> {
    limit_bounding_set(keep)?;
    limit_capabilities(keep)?;
    prctl::set_no_new_privs()?;
    seccomp::deny_administration().map_err(io::Error::other)
}

/// Without `CAP_SETPCAP` the set stays, and `no_new_privs` alone keeps the process from regaining anything.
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

/// The inheritable and ambient sets keep the same ones, for a server that is not root and restarts itself.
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
