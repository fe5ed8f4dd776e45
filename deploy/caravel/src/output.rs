//! Replaces `print!` and `println!` in this crate. Those of the standard library panic when the reader has gone, as in
//! `caravel install server | head`, and would leave a command's work half done.

use std::io::{ErrorKind, Write as _};

/// Precedes the program's error. A daemon looks for it in the output of another release.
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

/// Any other failure, such as a full disk, ends the program: its output is incomplete.
pub fn write(text: std::fmt::Arguments<'_>) {
    if let Err(error) = std::io::stdout().write_fmt(text)
        && error.kind() != ErrorKind::BrokenPipe
    {
        eprintln!("{ERROR_PREFIX}write to standard output: {error}");
        std::process::exit(1);
    }
}
