//! Keeps the backups of a pod's volumes in step, so that they capture the same instant.
//!
//! Each volume has its own job, and the jobs are the *members* of a *group*. A member that has
//! reached a [`Step`] waits there until the others have reached it too. No member resumes the pods
//! before all have captured their volumes. A member that fails, or never starts, does not stop the
//! others. Any other job is the only member of its group, and never waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// A group goes on without a member whose job has not started within this time.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);

/// The steps of a backup, in order. A member may skip steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Joined,
    /// The volume is scanned. A member objects if its volume needs a new backup.
    Surveyed,
    /// The volume is saved as far as that is possible while the pods run.
    Prepared,
    /// The changed files are copied, which ends the first pause.
    Staged,
    /// The copies are uploaded. A member objects if that was not possible.
    Uploaded,
    /// After an objection, the changes are uploaded in a second pause, which ends here.
    Captured,
    Saved,
}

pub(crate) struct Group {
    state: Mutex<State>,
    changed: Condvar,
    join_deadline: Instant,
}

#[derive(Default)]
struct State {
    /// The last step of each volume, or `None` if its job has not started.
    steps: BTreeMap<String, Option<Step>>,
    /// The volumes that nobody waits for any more.
    left: BTreeSet<String>,
    objections: BTreeSet<Step>,
    /// For the last step of each pause, the earliest time at which a guard resumes the pods.
    deadlines: BTreeMap<Step, Instant>,
}

impl Group {
    /// The members are `first`, which has joined, and `others`.
    fn new(first: &str, others: &BTreeSet<String>, join_timeout: Duration) -> Arc<Self> {
        let mut state = State::default();
        state
            .steps
            .extend(others.iter().map(|volume| (volume.clone(), None)));
        state.steps.insert(first.to_owned(), Some(Step::Joined));
        Arc::new(Self {
            state: Mutex::new(state),
            changed: Condvar::new(),
            join_deadline: Instant::now() + join_timeout,
        })
    }
}

/// One job's membership of a group. Dropping it leaves the group.
pub(crate) struct Member {
    volume: String,
    /// The other volumes of the volume's pods.
    others: BTreeSet<String>,
    group: Mutex<Arc<Group>>,
}

impl Member {
    /// Starts a new group.
    pub fn first(volume: &str, others: &BTreeSet<String>, join_timeout: Duration) -> Self {
        Self::of(Group::new(volume, others, join_timeout), volume, others)
    }

    pub fn alone(volume: &str) -> Self {
        Self::first(volume, &BTreeSet::new(), Duration::ZERO)
    }

    /// Joins `group` if it has exactly these volumes, and is still waiting for `volume`.
    pub fn join(group: &Arc<Group>, volume: &str, others: &BTreeSet<String>) -> Option<Self> {
        let mut state = group.state.lock();
        let is_expected = state.steps.get(volume) == Some(&None) && !state.left.contains(volume);
        let rest = state.steps.keys().filter(|name| *name != volume);
        if !is_expected || !rest.eq(others) {
            return None;
        }
        state.steps.insert(volume.to_owned(), Some(Step::Joined));
        Some(Self::of(group.clone(), volume, others))
    }

    fn of(group: Arc<Group>, volume: &str, others: &BTreeSet<String>) -> Self {
        Self {
            volume: volume.to_owned(),
            others: others.clone(),
            group: Mutex::new(group),
        }
    }

    pub fn group(&self) -> Arc<Group> {
        self.group.lock().clone()
    }

    pub fn is_alone(&self) -> bool {
        self.group().state.lock().steps.len() == 1
    }

    /// Records that this member has reached `step`, and waits for the others. Returns whether any
    /// member has objected at this step. `on_wait` is called regularly with a volume that is
    /// behind, and can end the wait by returning an error.
    pub fn meet<E>(
        &self,
        step: Step,
        objects: bool,
        mut on_wait: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<bool, E> {
        let group = self.group();
        let mut state = group.state.lock();
        state.steps.insert(self.volume.clone(), Some(step));
        if objects {
            state.objections.insert(step);
        }
        group.changed.notify_all();
        loop {
            let behind = state
                .steps
                .iter()
                .find(|(volume, reached)| **reached < Some(step) && !state.left.contains(*volume))
                .map(|(volume, reached)| (volume.clone(), *reached));
            match behind {
                None => return Ok(state.objections.contains(&step)),
                Some((volume, None)) if Instant::now() >= group.join_deadline => {
                    state.left.insert(volume);
                }
                Some((volume, _)) => {
                    on_wait(&volume)?;
                    group.changed.wait_for(&mut state, POLL);
                }
            }
        }
    }

    /// Returns the time at which the pods may be resumed in the pause that ends at `step`. The
    /// members share pods, so that is the earliest of their deadlines. `own` is this member's.
    pub fn deadline(&self, step: Step, own: Instant) -> Instant {
        if self.is_alone() {
            return own;
        }
        let group = self.group();
        let mut state = group.state.lock();
        let earliest = state.deadlines.entry(step).or_insert(own);
        *earliest = own.min(*earliest);
        *earliest
    }

    /// The other volumes that were not saved together with this one.
    pub fn unsaved(&self) -> Vec<&str> {
        let group = self.group();
        let state = group.state.lock();
        let others = self.others.iter().map(String::as_str);
        Vec::from_iter(others.filter(|volume| state.steps.get(*volume) != Some(&Some(Step::Saved))))
    }

    /// Lets the others go on. This member is alone from now on, and may start its steps again.
    pub fn leave(&self) {
        let alone = Group::new(&self.volume, &BTreeSet::new(), Duration::ZERO);
        let group = std::mem::replace(&mut *self.group.lock(), alone);
        group.state.lock().left.insert(self.volume.clone());
        group.changed.notify_all();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Lets one group at a time pause pods, because another group might resume the same pod.
#[derive(Default)]
pub(crate) struct PauseLock(Mutex<Weak<Permit>>);

/// A group holds the [`PauseLock`] until all its members have dropped this.
pub(crate) struct Permit(Arc<Group>);

impl PauseLock {
    /// Returns `None` while another group holds the lock.
    pub fn try_acquire(&self, member: &Member) -> Option<Arc<Permit>> {
        let group = member.group();
        let mut holder = self.0.lock();
        if let Some(permit) = holder.upgrade() {
            return Arc::ptr_eq(&permit.0, &group).then_some(permit);
        }
        let permit = Arc::new(Permit(group));
        *holder = Arc::downgrade(&permit);
        Some(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only(volume: &str) -> BTreeSet<String> {
        BTreeSet::from([volume.to_owned()])
    }

    fn pair() -> (Member, Member) {
        let data = Member::first("data", &only("log"), JOIN_TIMEOUT);
        let log = Member::join(&data.group(), "log", &only("data")).unwrap();
        (data, log)
    }

    /// Fails with the volume that the member would wait for.
    fn try_meet(member: &Member, step: Step, objects: bool) -> Result<bool, String> {
        member.meet(step, objects, |behind| Err(behind.to_owned()))
    }

    #[test]
    fn a_pause_lasts_until_every_volume_is_captured() {
        let (data, log) = pair();
        assert_eq!(try_meet(&data, Step::Staged, false), Err("log".into()));
        assert_eq!(try_meet(&log, Step::Staged, false), Ok(false));
        assert_eq!(try_meet(&data, Step::Staged, false), Ok(false));
        let now = Instant::now();
        assert_eq!(data.deadline(Step::Staged, now), now);
        assert_eq!(log.deadline(Step::Staged, now + POLL), now);
    }

    #[test]
    fn an_objection_reaches_every_member() {
        let (data, log) = pair();
        assert_eq!(try_meet(&log, Step::Uploaded, true), Err("data".into()));
        assert_eq!(try_meet(&data, Step::Staged, false), Ok(false));
        assert_eq!(try_meet(&data, Step::Uploaded, false), Ok(true));
    }

    #[test]
    fn a_volume_that_fails_or_never_starts_is_named_and_not_waited_for() {
        let (data, log) = pair();
        drop(log);
        let lonely = Member::first("data", &only("log"), Duration::ZERO);
        for member in [data, lonely] {
            assert_eq!(try_meet(&member, Step::Saved, false), Ok(false));
            assert_eq!(member.unsaved(), ["log"]);
            assert!(Member::join(&member.group(), "log", &only("data")).is_none());
        }
    }

    #[test]
    fn a_second_attempt_is_not_of_the_groups_instant() {
        let (data, log) = pair();
        assert!(try_meet(&log, Step::Saved, false).is_err());
        assert_eq!(try_meet(&data, Step::Saved, false), Ok(false));
        assert!(data.unsaved().is_empty());
        data.leave();
        assert_eq!(try_meet(&data, Step::Saved, false), Ok(false));
        assert_eq!(data.unsaved(), ["log"]);
        assert!(log.unsaved().is_empty());
    }

    #[test]
    fn only_one_group_pauses_pods_at_a_time() {
        let (data, log) = pair();
        let (lock, other) = (PauseLock::default(), Member::alone("other"));
        let first = lock.try_acquire(&data).unwrap();
        let second = lock.try_acquire(&log).unwrap();
        drop(first);
        assert!(lock.try_acquire(&other).is_none());
        drop(second);
        assert!(lock.try_acquire(&other).is_some());
    }
}
