//! Reads and sets this process's own OOM score adjustment. libcontainer gives a container its score
//! by setting it on the calling process, whose child inherits it. The caller must then restore its
//! own.

const FILE: &str = "/proc/self/oom_score_adj";

pub fn own() -> i32 {
    std::fs::read_to_string(FILE)
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(0)
}

pub fn set_own(score: i32) -> bool {
    std::fs::write(FILE, score.to_string()).is_ok()
}

/// Returns `wanted` if this process may set that score. Lowering a score needs a privilege. Without
/// it, this returns `None`, and the container inherits the current score.
pub fn attainable(wanted: i32) -> Option<i32> {
    let before = own();
    let attainable = set_own(wanted.clamp(-1000, 1000));
    set_own(before);
    attainable.then_some(wanted)
}
