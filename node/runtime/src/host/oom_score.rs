//! This process's own OOM score. libcontainer sets a container's score on its caller, for the child to inherit.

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

/// Returns `wanted` if this process may set that score. Lowering it needs a privilege, without which the container inherits the current
/// one.
pub fn attainable(wanted: i32) -> Option<i32> {
    let before = own();
    let attainable = set_own(wanted.clamp(-1000, 1000));
    set_own(before);
    attainable.then_some(wanted)
}
