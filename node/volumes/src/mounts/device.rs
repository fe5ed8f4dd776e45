//! Mounts the file system on a block device, and creates one if the device is blank.
//!
//! Follows `SafeFormatAndMount` of `k8s.io/mount-utils`, but is stricter: a device whose first MiB holds data is never formatted, even
//! if `blkid` does not recognize the data.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Output};

use nix::mount::MsFlags;

use crate::error::{Cause, io};
use crate::mounts::mount_options;
use crate::mounts::mounter::{FileSystem, Mounter};

/// The supported file system types. The first is the default.
const KINDS: [&str; 5] = ["ext4", "ext3", "ext2", "xfs", "btrfs"];
const BLANK_CHECK_BYTES: u64 = 1 << 20;

/// A `local` volume on a block device.
pub(crate) struct Device<'a> {
    pub path: &'a Path,
    pub fs_type: Option<&'a str>,
    pub options: &'a [String],
    pub read_only: bool,
}

#[derive(Debug, PartialEq)]
enum Content<'a> {
    Blank,
    /// The content that `blkid` found, such as `ext4` or a partition table.
    Signature(&'a str),
    Unrecognized,
}

/// The action to take on a device. Each variant has the file system's type.
#[derive(Debug, PartialEq)]
enum Step {
    Format(&'static str),
    Mount(&'static str),
}

/// Mounts the device at `target`, after formatting it if it is blank. Pods that share the device
/// each mount it, and the kernel gives them one instance of the file system.
pub(crate) fn mount(
    device: &Device<'_>,
    target: &Path,
    mounter: &dyn Mounter,
) -> Result<(), Cause> {
    let path = device.path;
    let file = File::open(path).map_err(io("open", path))?;
    // Lock the device, since the setup of another pod may be formatting it.
    file.lock().map_err(io("lock", path))?;
    let (flags, options) = mount_options::split(device.options);
    let read_only = device.read_only || flags.contains(MsFlags::MS_RDONLY);
    let signature = signature(path)?;
    let content = match &signature {
        Some(name) => Content::Signature(name),
        None if starts_with_zeros(&file).map_err(io("read", path))? => Content::Blank,
        None => Content::Unrecognized,
    };
    let step = plan(&content, device.fs_type, read_only);
    let kind = match step.map_err(|why| Cause::Device(path.to_owned(), why))? {
        Step::Format(kind) => {
            format(path, kind)?;
            kind
        }
        Step::Mount(kind) => kind,
    };
    let mut file_system = FileSystem {
        kind,
        source: path.display().to_string(),
        flags,
        options: options.join(","),
    };
    // Try read-write first, so that a writing pod can share the file system. Read-only access is
    // enforced by the container's own mount.
    let mut mounted = mounter.file_system(&file_system, target);
    if mounted.is_err() && device.read_only {
        file_system.flags |= MsFlags::MS_RDONLY;
        mounted = mounter.file_system(&file_system, target);
    }
    mounted.map_err(|error| Cause::Device(path.to_owned(), format!("mount as {kind}: {error}")))
}

fn plan(content: &Content<'_>, wanted: Option<&str>, read_only: bool) -> Result<Step, String> {
    let known = |name: &str| KINDS.into_iter().find(|kind| *kind == name);
    let unsupported = |name| format!("fsType {name:?} is not one of {}", KINDS.join(", "));
    let wanted = wanted.filter(|name| !name.is_empty());
    let wanted = wanted.map(|name| known(name).ok_or_else(|| unsupported(name)));
    match (content, wanted.transpose()?) {
        (Content::Blank, _) if read_only => {
            Err("it has no file system, and a read-only volume is not formatted".into())
        }
        (Content::Blank, wanted) => Ok(Step::Format(wanted.unwrap_or(KINDS[0]))),
        (Content::Unrecognized, _) => Err(
            "it has no file system but is not blank: format it, or fill its first MiB with zeros"
                .into(),
        ),
        (Content::Signature(name), wanted) => match (known(name), wanted) {
            (None, _) => Err(format!("it holds {name}, which cannot be mounted")),
            // Only three letters are compared, so that ext2, ext3 and ext4 match each other.
            (Some(found), Some(wanted)) if found[..3] != wanted[..3] => {
                Err(format!("it holds {found}, but fsType is {wanted}"))
            }
            (Some(found), _) => Ok(Step::Mount(found)),
        },
    }
}

fn starts_with_zeros(device: &File) -> std::io::Result<bool> {
    let mut start = Vec::new();
    device.take(BLANK_CHECK_BYTES).read_to_end(&mut start)?;
    Ok(start.iter().all(|byte| *byte == 0))
}

/// The file system, RAID member, encrypted volume or partition table on the device.
fn signature(path: &Path) -> Result<Option<String>, Cause> {
    const NOTHING_FOUND: i32 = 2;
    let arguments = ["-p", "-s", "TYPE", "-s", "PTTYPE", "-o", "export"];
    let output = execute("blkid", &arguments, path, Some(NOTHING_FOUND))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let value = |key| text.lines().find_map(|line| line.strip_prefix(key));
    let table = value("PTTYPE=").map(|kind| format!("a {kind} partition table"));
    Ok(table.or_else(|| value("TYPE=").map(str::to_owned)))
}

fn format(path: &Path, kind: &str) -> Result<(), Cause> {
    let arguments: &[&str] = match kind.starts_with("ext") {
        true => &["-q", "-m0"],
        false => &["-q"],
    };
    execute(&format!("mkfs.{kind}"), arguments, path, None).map(drop)
}

/// Runs `program` on the device. `also_accepted` is an exit code besides 0 that counts as success.
fn execute(
    program: &str,
    arguments: &[&str],
    device: &Path,
    also_accepted: Option<i32>,
) -> Result<Output, Cause> {
    let failed = |why: String| Cause::Device(device.to_owned(), format!("{program}: {why}"));
    let output = Command::new(program).args(arguments).arg(device).output();
    let output = output.map_err(|error| failed(format!("cannot run it on this node: {error}")))?;
    let code = output.status.code();
    if output.status.success() || (code.is_some() && code == also_accepted) {
        return Ok(output);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let first = stderr.lines().next().unwrap_or_default();
    Err(failed(format!("{}: {first}", output.status)))
}

#[cfg(test)]
mod tests {
    use super::Content::{Blank, Signature, Unrecognized};
    use super::*;

    #[test]
    fn only_a_blank_writable_device_is_formatted() {
        // The columns are the device's content, the volume's `fsType`, whether it is read-only, and
        // the expected step or a part of the error.
        for (content, wanted, read_only, expected) in [
            (Blank, None, false, Ok(Step::Format("ext4"))),
            (Blank, Some("xfs"), false, Ok(Step::Format("xfs"))),
            (Blank, None, true, Err("read-only")),
            (Blank, Some("../sh"), false, Err("is not one of")),
            (Unrecognized, None, false, Err("not blank")),
            (Signature("xfs"), None, true, Ok(Step::Mount("xfs"))),
            (
                Signature("ext3"),
                Some("ext4"),
                false,
                Ok(Step::Mount("ext3")),
            ),
            (Signature("xfs"), Some("ext4"), false, Err("holds xfs, but")),
            (Signature("crypto_LUKS"), None, false, Err("crypto_LUKS")),
        ] {
            match (plan(&content, wanted, read_only), expected) {
                (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
                (got, expected) => assert_eq!(got.ok(), expected.ok(), "{content:?}"),
            }
        }
    }
}
