//! Rewrites this process's command line, so that `ps` shows which container a shim (a container's
//! supervising process) belongs to. Shims are forked without an exec, so they would otherwise all
//! have the same command line.
#![allow(unsafe_code)]

/// The memory of the arguments after the program's name. Once this memory is overwritten,
/// `std::env::args` is meaningless.
pub struct ProcessTitle(&'static mut [u8]);

impl ProcessTitle {
    /// Finds this process's arguments. Call it once, in a process with one thread. Without `/proc`,
    /// the title cannot be changed.
    pub fn of_this_process() -> Self {
        let stat = std::fs::read("/proc/self/stat").unwrap_or_default();
        let Some((start, end)) = arguments(&String::from_utf8_lossy(&stat)) else {
            return Self(&mut []);
        };
        // SAFETY: the kernel has put the arguments at these addresses, on the stack that lasts as
        // long as the process, and nothing borrows them.
        let all = unsafe { std::slice::from_raw_parts_mut(start as *mut u8, end - start) };
        let name_length = all.iter().position(|byte| *byte == 0);
        Self(&mut all[name_length.map_or(0, |length| length + 1)..])
    }

    /// Replaces the arguments with `words`, truncated to fit.
    pub fn set(&mut self, words: &[&[u8]]) {
        let text = words.join(&0);
        let length = text.len().min(self.0.len().saturating_sub(1));
        self.0.fill(0);
        self.0[..length].copy_from_slice(&text[..length]);
    }
}

/// The start and end address of the arguments, from fields 48 and 49 of `/proc/PID/stat`.
fn arguments(stat: &str) -> Option<(usize, usize)> {
    // The text after the program's name, which is in parentheses, starts with field 3.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(45);
    let (start, end) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    (0 < start && start < end).then_some((start, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_title_replaces_the_arguments_and_stays_nul_terminated() {
        let mut title = ProcessTitle(vec![b'x'; 8].leak());
        title.set(&[b"a", b"bc"]);
        assert_eq!(title.0, b"a\0bc\0\0\0\0");
        title.set(&[b"longer", b"than that"]);
        assert_eq!(title.0, b"longer\0\0");
        ProcessTitle(&mut []).set(&[b"a"]);
    }

    #[test]
    fn the_arguments_are_found() {
        let (start, end) = arguments(&std::fs::read_to_string("/proc/self/stat").unwrap()).unwrap();
        let expected = std::fs::read("/proc/self/cmdline").unwrap();
        assert_eq!(end - start, expected.len());
    }
}
