//! A *component* is a named, long-running loop of a daemon. A [`Component`] declares how the loop
//! starts, and what the supervisor does when the loop exits.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::failure::{BoxError, Outcome};
use crate::monitor::Monitor;
use crate::status::State;

type Run = BoxFuture<'static, Result<(), BoxError>>;

#[must_use = "a component does nothing until it is supervised"]
pub struct Component {
    /// Tracks the component's state and health.
    pub(crate) monitor: Monitor,
    pub(crate) lifecycle: Lifecycle,
}

pub(crate) struct Lifecycle {
    pub start: Box<dyn FnMut() -> Run + Send>,
    pub gates: Vec<watch::Receiver<bool>>,
    pub is_graceful: bool,
    pub is_finite: bool,
}

fn boxed(work: impl Future<Output: Outcome> + Send + 'static) -> Run {
    work.map(Outcome::into_result).boxed()
}

impl Component {
    fn new(name: &'static str, start: impl FnMut() -> Run + Send + 'static) -> Self {
        Self {
            monitor: Monitor::new(name),
            lifecycle: Lifecycle {
                start: Box::new(start),
                gates: Vec::new(),
                is_graceful: false,
                is_finite: false,
            },
        }
    }

    /// A component that is restarted, with back-off, after a panic, an error or a return. Each
    /// start calls `run` with a clone of `inputs`.
    pub fn restarting<I, F>(
        name: &'static str,
        inputs: I,
        run: impl Fn(I) -> F + Send + 'static,
    ) -> Self
    where
        I: Clone + Send + 'static,
        F: Future<Output: Outcome> + Send + 'static,
    {
        Self::new(name, move || boxed(run(inputs.clone())))
    }

    /// A component whose exit stops the daemon with an error.
    pub fn essential(
        name: &'static str,
        work: impl Future<Output: Outcome> + Send + 'static,
    ) -> Self {
        let mut work = Some(boxed(work));
        let start = move || {
            work.take()
                .expect("an essential component starts only once")
        };
        let mut component = Self::new(name, start);
        component.monitor.is_essential = true;
        component
    }

    /// As [`Self::restarting`], but it runs only while this server is the leader. During that time,
    /// `leadership` holds an *epoch*, which identifies the leader's term. The component restarts
    /// with each new epoch.
    pub fn while_leader<E, I, F>(
        name: &'static str,
        leadership: watch::Receiver<Option<E>>,
        inputs: I,
        run: impl Fn(I, E) -> F + Clone + Send + 'static,
    ) -> Self
    where
        E: Copy + Send + Sync + 'static,
        I: Clone + Send + 'static,
        F: Future<Output: Outcome> + Send + 'static,
    {
        let start = move |epoch| boxed(run(inputs.clone(), epoch));
        Self::new(name, move || {
            follow_leadership(leadership.clone(), start.clone()).boxed()
        })
    }

    pub fn name(&self) -> &'static str {
        self.monitor.name
    }

    /// Delays the start until `gate` is true.
    pub fn after(mut self, gate: watch::Receiver<bool>) -> Self {
        self.lifecycle.gates.push(gate);
        self
    }

    /// Gives the component time to finish at shutdown. The component must notice the shutdown
    /// itself, by watching the daemon's cancellation token. The futures of other components are
    /// simply dropped.
    pub fn graceful(mut self) -> Self {
        self.lifecycle.is_graceful = true;
        self
    }

    /// Treats a return without an error as completion rather than failure.
    pub fn finite(mut self) -> Self {
        self.lifecycle.is_finite = true;
        self
    }

    /// Excludes the component's health from the node's readiness.
    pub fn auxiliary(mut self) -> Self {
        self.monitor.is_auxiliary = true;
        self
    }

    /// Lets a single poll of the component's future take any time, as when unpacking an archive.
    /// Normally a very long poll marks the component as stalled.
    pub fn may_block(mut self) -> Self {
        self.monitor.may_block = true;
        self
    }
}

async fn follow_leadership<E: Copy>(
    mut leadership: watch::Receiver<Option<E>>,
    start: impl Fn(E) -> Run,
) -> Result<(), BoxError> {
    loop {
        let epoch = *leadership.borrow_and_update();
        let (state, work) = match epoch {
            Some(epoch) => (State::Running, start(epoch)),
            None => (State::Waiting, std::future::pending().boxed()),
        };
        if let Some(monitor) = Monitor::current() {
            monitor.set_state(state);
        }
        tokio::select! {
            biased;
            changed = leadership.changed() => changed?,
            result = work => return result,
        }
    }
}
