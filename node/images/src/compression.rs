//! Decompresses gzip and zstd, told apart by their first bytes: media types and file names are often wrong.

use std::io::{self, BufRead, BufReader, Read};

use zstd::zstd_safe::{get_error_name, zstd_sys::ZSTD_ErrorCode};

pub(crate) const BUFFER: usize = 256 << 10;

/// The memory that a zstd stream may ask for.
#[derive(Clone, Copy)]
pub(crate) enum Window {
    /// 8 MiB, which suffices up to level 19.
    Usual = 23,
    /// 512 MiB, as in containerd.
    Largest = 29,
}

pub(crate) fn decompressed<'a>(
    raw: impl Read + 'a,
    window: Window,
) -> io::Result<Box<dyn Read + 'a>> {
    let mut raw = BufReader::with_capacity(BUFFER, raw);
    Ok(match raw.fill_buf()? {
        [0x1f, 0x8b, 8, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(raw)),
        // A frame, or a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut decoder = zstd::Decoder::with_buffer(raw)?;
            decoder.window_log_max(window as u32)?;
            Box::new(decoder)
        }
        _ => Box::new(raw),
    })
}

/// The zstd crate reports errors only as text, so this asks the library for the text of the code.
pub(crate) fn needs_larger_window(error: &io::Error) -> bool {
    let code = ZSTD_ErrorCode::ZSTD_error_frameParameter_windowTooLarge as usize;
    error
        .to_string()
        .contains(get_error_name(code.wrapping_neg()))
}
