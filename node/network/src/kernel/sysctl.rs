//! Kernel settings of the current network namespace that pod networking needs.

use std::io;
use std::path::Path;

const IPV6: &str = "/proc/sys/net/ipv6/conf";

/// Writes `value` to `/proc/sys/<name>`, unless the setting already has that value.
pub fn set(name: &str, value: &str) -> io::Result<()> {
    write(&Path::new("/proc/sys").join(name.replace('.', "/")), value)
}

/// Sets an IPv6 setting of one link, whose name may contain dots.
pub(crate) fn set_ipv6(link: &str, name: &str, value: &str) -> io::Result<()> {
    write(&Path::new(IPV6).join(link).join(name), value)
}

/// Enables IPv6 forwarding. With forwarding on, a link whose `accept_ra` is 1 ignores router
/// advertisements, and the machine would lose its default route. So such links are first set to 2,
/// which accepts advertisements regardless.
pub(crate) fn forward_ipv6() -> io::Result<()> {
    let read = |path: &Path| std::fs::read_to_string(path).map(|text| text.trim().to_owned());
    if read(&Path::new(IPV6).join("all/forwarding"))? == "1" {
        return Ok(());
    }
    for link in std::fs::read_dir(IPV6)?.flatten() {
        let path = link.path().join("accept_ra");
        let is_link = link.file_name() != "default" && link.file_name() != "all";
        if is_link && read(&path).is_ok_and(|value| value == "1") {
            // The link may have been deleted by now.
            let _ = write(&path, "2");
        }
    }
    set_ipv6("all", "forwarding", "1")
}

fn write(path: &Path, value: &str) -> io::Result<()> {
    if std::fs::read_to_string(path).is_ok_and(|now| now.trim() == value) {
        return Ok(());
    }
    std::fs::write(path, value)
}
