//! A seeded mutation fuzzer that needs no instrumentation, so it runs on the stable toolchain and on the tests' own build.
//!
//! An input fails if the target panics, or allocates more than a multiple of the input's size.
//! `make test` tries a fixed set of inputs. `make fuzz` tries new inputs for `FUZZ_SECONDS` per
//! target, and also limits their CPU time.

mod cost;
mod mutate;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// `make test` tries this many inputs.
const INPUTS_PER_TARGET: usize = 150;
/// The fixed part of the limit on peak memory, in bytes. The rest grows with the input's size.
const BASE_MEMORY_BYTES: usize = 16 << 20;
/// The sum of all allocations may be this many times the limit on peak memory. This catches
/// quadratic copying.
const TOTAL_TO_PEAK_RATIO: usize = 16;
/// The limit on CPU time in an unoptimized build: a fixed part, and a part for each byte of input.
const BASE_CPU_TIME: Duration = Duration::from_millis(500);
const CPU_TIME_PER_BYTE: Duration = Duration::from_micros(20);

fn setting(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} must be a number")),
    )
}

/// Calls `target` with mutations of the example inputs `examples`. The target may use `factor` bytes
/// of memory for each byte of input.
///
/// # Panics
/// On the first input that fails, which is saved to a file.
pub fn fuzz(name: &str, factor: usize, examples: &[impl AsRef<[u8]>], target: impl Fn(&[u8])) {
    fuzz_with_budget(name, 1, factor, examples, target);
}

/// As [`fuzz`], but multiplies the fixed parts of the memory and time limits by `budget`. It is for
/// a target that may do much work even for a small input.
///
/// # Panics
/// As [`fuzz`].
pub fn fuzz_with_budget(
    name: &str,
    budget: u32,
    factor: usize,
    examples: &[impl AsRef<[u8]>],
    target: impl Fn(&[u8]),
) {
    let examples: Vec<&[u8]> = examples.iter().map(AsRef::as_ref).collect();
    // Warm up, so that the cost of lazily initialized tables is not charged to an input.
    examples.iter().for_each(|example| target(example));
    let seed = setting("FUZZ_SEED").unwrap_or(0);
    let end = setting("FUZZ_SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let longest = if end.is_some() { 512 << 10 } else { 32 << 10 };
    let mut random = StdRng::seed_from_u64(seed);
    let mut case = 0;
    while end.map_or(case < INPUTS_PER_TARGET, |end| Instant::now() < end) {
        let example = examples.choose(&mut random).expect("a target has seeds");
        let input = mutate::mutated(example, &examples, longest, &mut random);
        let (result, cost) = cost::of(|| catch_unwind(AssertUnwindSafe(|| target(&input))));
        let memory = BASE_MEMORY_BYTES * budget as usize + factor * input.len();
        let failure = if result.is_err() {
            "panicked"
        } else if cost.peak > memory || cost.total > TOTAL_TO_PEAK_RATIO * memory {
            "allocated too much"
        } else if end.is_some()
            && cost.time > BASE_CPU_TIME * budget + CPU_TIME_PER_BYTE * input.len() as u32
        {
            "took too long"
        } else {
            case += 1;
            continue;
        };
        let file = std::env::temp_dir().join(format!("caravel-fuzz-{name}-{seed}-{case}"));
        std::fs::write(&file, &input).expect("the input is saved");
        panic!(
            "{name} {failure} for the {} bytes in {}: {cost:?}",
            input.len(),
            file.display()
        );
    }
    println!("{name}: {case} inputs from FUZZ_SEED={seed}");
}
