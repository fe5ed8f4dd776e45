//! Loop devices that only keep another block device open. Such a *holder* has a size of zero, so
//! udev and LVM do not see the held device's content a second time.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use nix::errno::Errno;
use nix::libc;

const CONTROL: &str = "/dev/loop-control";
/// A holder starts at this offset, beyond the end of any device. The offset also tells holders from
/// other loop devices.
const OFFSET: u64 = 1 << 62;
/// Another process may take a free loop device first, so several are tried.
const MAX_ATTEMPTS: usize = 16;

// These constants are from the kernel's `linux/loop.h`.
const LOOP_CLR_FD: u16 = 0x4C01;
const LOOP_GET_STATUS64: u16 = 0x4C05;
const LOOP_CONFIGURE: u16 = 0x4C0A;
const LOOP_CTL_GET_FREE: u16 = 0x4C82;

/// `struct loop_info64`
#[repr(C)]
#[derive(Default)]
struct Info {
    backing_inode: [u64; 2],
    backing_device: u64,
    offset: u64,
    size_limit: u64,
    number_and_flags: [u32; 4],
    name: [[u8; 32]; 2],
    rest: [u64; 14],
}

/// `struct loop_config`
#[repr(C)]
#[derive(Default)]
struct Config {
    descriptor: i32,
    block_size: u32,
    info: Info,
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<Info>() == 232 && size_of::<Config>() == 304);

enum Request<'a> {
    FindFree,
    Configure(&'a mut Config),
    Status(&'a mut Info),
    Detach,
}

#[allow(unsafe_code)]
fn ioctl(file: &File, request: Request<'_>) -> Result<libc::c_int, Errno> {
    let (command, data): (u16, *mut libc::c_void) = match request {
        Request::FindFree => (LOOP_CTL_GET_FREE, std::ptr::null_mut()),
        Request::Configure(config) => (LOOP_CONFIGURE, std::ptr::from_mut(config).cast()),
        Request::Status(info) => (LOOP_GET_STATUS64, std::ptr::from_mut(info).cast()),
        Request::Detach => (LOOP_CLR_FD, std::ptr::null_mut()),
    };
    // SAFETY: `data` is null for a command without an argument. Otherwise it points to the structure
    // that the command reads or writes, borrowed for this call.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), command.into(), data) })
}

/// An open holder.
pub(crate) struct Holder {
    file: File,
    /// The number of the device that it keeps open.
    pub device: u64,
}

impl Holder {
    /// Detaches the holder. The kernel finishes that once no process has the holder open.
    pub fn detach(self) -> io::Result<()> {
        ioctl(&self.file, Request::Detach)?;
        Ok(())
    }
}

/// Attaches a new holder to `device`, and labels it with `owner`.
pub(crate) fn attach(device: &File, owner: &str) -> io::Result<()> {
    let control = File::open(CONTROL).map_err(|error| {
        let why = format!("open {CONTROL}: {error}; load the kernel module loop");
        io::Error::new(error.kind(), why)
    })?;
    let mut config = Config {
        descriptor: device.as_raw_fd(),
        info: Info {
            offset: OFFSET,
            name: label(owner),
            ..Info::default()
        },
        ..Config::default()
    };
    for _ in 0..MAX_ATTEMPTS {
        let number = ioctl(&control, Request::FindFree)?;
        let free = File::open(format!("/dev/loop{number}"))?;
        match ioctl(&free, Request::Configure(&mut config)) {
            Ok(_) => return Ok(()),
            Err(Errno::EBUSY) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Err(Errno::EBUSY.into())
}

/// Opens the holders that are labelled with `owner`.
pub(crate) fn holders(owner: &str) -> io::Result<Vec<Holder>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/sys/block")? {
        let entry = entry?;
        // Other loop devices are not opened, because their backing files may not respond.
        let offset = fs::read_to_string(entry.path().join("loop/offset"));
        if !offset.is_ok_and(|offset| offset.trim() == OFFSET.to_string()) {
            continue;
        }
        let path = Path::new("/dev").join(entry.file_name());
        match open_holder(&path, owner) {
            // The loop device has just been detached.
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => {}
            holder => found.extend(holder?),
        }
    }
    Ok(found)
}

fn open_holder(path: &Path, owner: &str) -> io::Result<Option<Holder>> {
    let file = File::open(path)?;
    let mut info = Info::default();
    ioctl(&file, Request::Status(&mut info))?;
    let device = info.backing_device;
    Ok((info.name == label(owner)).then_some(Holder { file, device }))
}

/// Returns `lo_file_name`, a text of up to 63 bytes that the kernel only stores.
fn label(owner: &str) -> [[u8; 32]; 2] {
    let mut name = [[0; 32]; 2];
    let text = format!("caravel {owner}");
    for (slot, byte) in name.as_flattened_mut()[..63].iter_mut().zip(text.bytes()) {
        *slot = byte;
    }
    name
}
