//! Shrinks a failing list of test steps. It tries to remove ever smaller blocks of steps, and keeps
//! each removal after which the test still fails.

/// The number of attempts is limited, because each one is a whole simulated run.
const MAX_ATTEMPTS: usize = 120;

pub fn shrink<T: Clone>(mut steps: Vec<T>, mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    // Each pass tries the blocks of `size` steps from the back to the front. `end` is the end of
    // the next block.
    let mut size = steps.len().div_ceil(2);
    let (mut end, mut has_shrunk) = (steps.len(), false);
    for _ in 0..MAX_ATTEMPTS {
        if end == 0 {
            if steps.is_empty() || (size == 1 && !has_shrunk) {
                break;
            }
            (size, end, has_shrunk) = (size.div_ceil(2), steps.len(), false);
        }
        let start = end.saturating_sub(size);
        let shorter = [&steps[..start], &steps[end..]].concat();
        if fails(&shorter) {
            (steps, has_shrunk) = (shorter, true);
        }
        end = start;
    }
    steps
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_needed_steps_remain() {
        for needed in [&[][..], &[0], &[39], &[3, 4, 17, 38]] {
            let fails = |steps: &[i32]| needed.iter().all(|step| steps.contains(step));
            assert_eq!(super::shrink((0..40).collect(), fails), needed);
        }
    }
}
