//! Random values from a cryptographic generator, which is fit for keys and tokens.
//!
//! Each thread has a generator that is seeded from the kernel, and is seeded again in the child of
//! a `fork`. In a simulation, each simulated daemon (*host*) has a generator with a fixed seed
//! instead, so that runs can be repeated.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::convert::Infallible;
use std::sync::LazyLock;

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::distr::{Distribution, StandardUniform};
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use rand::{Rng, RngExt as _, TryCryptoRng, TryRng};
use uuid::Uuid;

thread_local! {
    /// Whether this thread's generator was copied from the parent process by `fork`, and has not
    /// been reseeded yet.
    static IS_INHERITED: Cell<bool> = const { Cell::new(false) };
}

/// Registers the `fork` handler on first use, and is true if that succeeded.
static DETECTS_FORKS: LazyLock<bool> = LazyLock::new(|| {
    extern "C" fn in_child() {
        IS_INHERITED.set(true);
    }
    // SAFETY: the handler only sets a thread-local flag, which neither allocates nor locks.
    unsafe { libc::pthread_atfork(None, None, Some(in_child)) == 0 }
});

/// A handle to the current thread's generator, or in a simulation to the current host's.
#[derive(Clone, Debug)]
pub struct HostRng(());

pub fn rng() -> HostRng {
    HostRng(())
}

pub fn value<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    with_generator(|generator| generator.random())
}

/// # Panics
/// If the range is empty.
pub fn range<T: SampleUniform, R: SampleRange<T>>(range: R) -> T {
    with_generator(|generator| generator.random_range(range))
}

/// A UUID of version 4.
pub fn uuid() -> Uuid {
    uuid::Builder::from_random_bytes(value()).into_uuid()
}

fn with_generator<T>(draw: impl FnOnce(&mut dyn Rng) -> T) -> T {
    #[cfg(any(test, feature = "test-hooks"))]
    if let Some(host) = crate::simulation::Host::current() {
        return draw(&mut *host.rng());
    }
    let mut generator = rand::rng();
    if IS_INHERITED.get() {
        let is_reseeded = generator.reseed().is_ok();
        IS_INHERITED.set(!is_reseeded);
    }
    // If the generator might repeat the parent's values, read from the kernel instead.
    if IS_INHERITED.get() || !*DETECTS_FORKS {
        return draw(&mut UnwrapErr(SysRng));
    }
    draw(&mut generator)
}

impl TryRng for HostRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(value())
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(value())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        with_generator(|generator| generator.try_fill_bytes(bytes))
    }
}

impl TryCryptoRng for HostRng {}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use super::*;

    #[test]
    fn a_forked_child_does_not_repeat_its_parent() {
        let (mut reader, mut writer) = std::io::pipe().unwrap();
        assert_eq!(uuid().get_version_num(), 4);
        // SAFETY: the child uses a generator that exists already, writes to a pipe and exits.
        unsafe {
            let child = libc::fork();
            if child == 0 {
                libc::_exit(writer.write_all(&value::<[u8; 32]>()).is_err().into());
            }
            assert!(child > 0);
            libc::waitpid(child, std::ptr::null_mut(), 0);
        }
        drop(writer);
        let mut child_bytes = [0; 32];
        reader.read_exact(&mut child_bytes).unwrap();
        assert_ne!(child_bytes, value::<[u8; 32]>());
    }
}
