//! Decompresses gzip and zstd. The format is detected from the first bytes, since media types and
//! file names are often wrong.

use std::io::{self, BufRead, BufReader, Read};

use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode::ZSTD_error_frameParameter_windowTooLarge;

pub(crate) const BUFFER_BYTES: usize = 256 << 10;

/// The largest zstd window that is accepted, as a power of two. It bounds the decoder's memory.
#[derive(Clone, Copy)]
pub(crate) enum Window {
    /// 8 MiB, which suffices up to zstd's compression level 19.
    Usual = 23,
    /// 512 MiB, as in containerd.
    Largest = 29,
}

pub(crate) fn decompressed<'a>(
    raw: impl Read + 'a,
    window: Window,
) -> io::Result<Box<dyn Read + 'a>> {
    let mut raw = BufReader::with_capacity(BUFFER_BYTES, raw);
    Ok(match raw.fill_buf()? {
        [0x1f, 0x8b, 8, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(raw)),
        // The magic number of a zstd frame, or of a skippable zstd frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut decoder = zstd::Decoder::with_buffer(raw)?;
            decoder.window_log_max(window as u32)?;
            Box::new(decoder)
        }
        _ => Box::new(raw),
    })
}

/// Whether `error` means that the window limit is too small.
pub(crate) fn needs_larger_window(error: &io::Error) -> bool {
    error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<zstd::Error>())
        .is_some_and(|cause| cause.is(ZSTD_error_frameParameter_windowTooLarge))
}
