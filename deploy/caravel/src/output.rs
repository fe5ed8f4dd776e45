//! Replaces `print!` and `println!` in this crate. The standard macros panic on a broken pipe, as
//! in `caravel install server | head`, and would leave a command's work half done.

use std::io::{ErrorKind, Write as _};

/// The prefix of the program's error message. It must not change, because a running daemon
/// executes the binary on disk and searches its output for this prefix. That binary may be of
/// another release.
pub const ERROR_PREFIX: &str = "caravel: ";

macro_rules! print {
    ($($argument:tt)*) => {
        $crate::output::write(format_args!($($argument)*))
    };
}

macro_rules! println {
    () => {
        print!("\n")
    };
    ($($argument:tt)*) => {
        print!("{}\n", format_args!($($argument)*))
    };
}

/// Writes to standard output, and ignores a broken pipe. Any other failure, such as a full disk,
/// exits the program with an error, because the output would be incomplete.
pub fn write(text: std::fmt::Arguments<'_>) {
    if let Err(error) = std::io::stdout().write_fmt(text)
        && error.kind() != ErrorKind::BrokenPipe
    {
        eprintln!("{ERROR_PREFIX}write to standard output: {error}");
        std::process::exit(1);
    }
}
