//! A watchdog device, which resets the machine unless it is written to in time. A driver with the
//! feature *magic close* is disarmed only if `V` is written before the device is closed, so the
//! watchdog stays armed if the process that feeds it is killed.
//!
//! Follows the kernel's `Documentation/watchdog/watchdog-api.rst`. A named pipe can stand in for
//! the device, to try the feature without resetting the machine.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use libc::c_int;
use nix::errno::Errno;

// `[u32; 10]` stands for the kernel's `watchdog_info`, which has the options, the firmware's
// version and a name of 32 bytes.
nix::ioctl_read!(get_support, b'W', 0, [u32; 10]);
nix::ioctl_read!(set_options, b'W', 4, c_int);
nix::ioctl_readwrite!(set_timeout, b'W', 6, c_int);
nix::ioctl_read!(get_timeout, b'W', 7, c_int);

const DISABLE_CARD: c_int = 1;
const HAS_MAGIC_CLOSE: u32 = 0x0100;
const MAGIC_CLOSE: &[u8] = b"V";

pub(super) struct Watchdog {
    device: File,
    /// The actual timeout. The device may have rounded or rejected the requested one.
    pub timeout: Duration,
    /// Whether the driver lacks magic close, so that the kernel disarms the watchdog when this
    /// process is killed.
    pub stops_on_close: bool,
}

impl Watchdog {
    pub fn arm(path: &Path, timeout: Duration) -> io::Result<Self> {
        let kind = path.metadata()?.file_type();
        let unsuitable = || io::Error::other("not a watchdog device with a known timeout");
        if !kind.is_char_device() && !kind.is_fifo() {
            return Err(unsuitable());
        }
        let device = File::options()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)?;
        let mut watchdog = Self {
            device,
            timeout,
            stops_on_close: false,
        };
        if kind.is_fifo() {
            return Ok(watchdog);
        }
        let mut seconds = c_int::try_from(timeout.as_secs()).unwrap_or(c_int::MAX);
        // SAFETY: both requests take a pointer to one int.
        let timeout_read = unsafe {
            _ = set_timeout(watchdog.device.as_raw_fd(), &raw mut seconds);
            get_timeout(watchdog.device.as_raw_fd(), &raw mut seconds)
        };
        if timeout_read.is_err() {
            watchdog.disarm();
            return Err(unsuitable());
        }
        watchdog.timeout = Duration::from_secs(seconds.unsigned_abs().into());
        watchdog.stops_on_close = stops_on_close(&watchdog.device);
        Ok(watchdog)
    }

    /// Resets the timer. Errors are ignored. If the write keeps failing, the watchdog reboots the
    /// machine, which is the safe outcome.
    pub fn feed(&mut self) {
        _ = self.device.write(b".");
    }

    /// Disarms the watchdog. Returns false for a driver with the option `nowayout`, which cannot be
    /// disarmed and must be fed for as long as the machine runs.
    pub fn disarm(&mut self) -> bool {
        let mut options = DISABLE_CARD;
        // SAFETY: the request takes a pointer to one int.
        if unsafe { set_options(self.device.as_raw_fd(), &raw mut options) } == Err(Errno::EBUSY) {
            return false;
        }
        _ = self.device.write(MAGIC_CLOSE);
        true
    }
}

/// Whether the driver lacks magic close. A driver that does not report its options is assumed to
/// lack it.
fn stops_on_close(device: &File) -> bool {
    let mut info = [0; 10];
    // SAFETY: the request takes a pointer to a structure of this size.
    _ = unsafe { get_support(device.as_raw_fd(), &raw mut info) };
    let [options, ..] = info;
    options & HAS_MAGIC_CLOSE == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_watchdog_is_accepted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for path in [file.path(), Path::new("/dev/null")] {
            assert!(Watchdog::arm(path, Duration::from_secs(5)).is_err());
        }
        assert_eq!(std::fs::read(file.path()).unwrap(), b"");
    }

    #[test]
    fn magic_close_is_not_assumed() {
        assert!(stops_on_close(&File::open("/dev/null").unwrap()));
    }
}
