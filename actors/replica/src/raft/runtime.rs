//! The async runtime for openraft: tokio, with hooks for each thread. With them a simulation can
//! end all tasks of a node at once (a crash), suspend them (a stopped process), add delays to
//! blocking work, control randomness, and observe the applied state.

pub mod watch;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use openraft::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use rand::TryRng;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::shard::ShardState;

use super::LogId;
use crate::replicator::Committed;

/// Owner of a task. In a simulation, this is the number of a node. Spawned tasks inherit the scope.
pub type Scope = u64;

/// Returns whether tasks of a scope may run now. If not, the waker has to be woken later.
pub type MayRun = Box<dyn Fn(Scope, &Waker) -> bool>;

/// The hooks of a simulation for its thread. They are called one at a time, and must not spawn
/// tasks.
pub struct Hooks {
    /// Called for every task that is spawned on this thread.
    pub spawned: Box<dyn Fn(Scope, tokio::task::AbortHandle)>,
    /// Source of all random numbers.
    pub random: Box<dyn FnMut(Scope) -> u64>,
    /// Returns the delay for blocking work. Called before and after the work.
    pub pause: Box<dyn FnMut(Scope) -> Duration>,
    /// Called before a task runs.
    pub may_run: MayRun,
    /// Called after every change of a shard's state.
    pub changed: Box<dyn FnMut(Scope, StateChange<'_>)>,
}

/// A shard's state after an entry was applied or a snapshot installed.
pub struct StateChange<'a> {
    pub shard: ShardId,
    pub log_id: LogId,
    pub state: &'a ShardState,
    pub by: ChangedBy<'a>,
}

pub enum ChangedBy<'a> {
    /// An entry was applied: its command and outcome, or `None` for Raft's internal entries.
    Entry(Option<(&'a Bytes, &'a Committed)>),
    Snapshot,
}

thread_local! {
    static HOOKS: RefCell<Option<Hooks>> = const { RefCell::new(None) };
    static SCOPE: Cell<Scope> = const { Cell::new(0) };
}

/// Sets or removes the hooks of this thread.
pub fn set_hooks(hooks: Option<Hooks>) {
    HOOKS.set(hooks);
}

pub(super) fn notify(change: StateChange<'_>) {
    HOOKS.with_borrow_mut(|hooks| {
        if let Some(hooks) = hooks {
            (hooks.changed)(SCOPE.get(), change);
        }
    });
}

/// Sleeps for the delay that the hooks specify for blocking work.
pub(super) async fn simulate_delay() {
    let time = HOOKS.with_borrow_mut(|hooks| {
        hooks.as_mut().map_or(Duration::ZERO, |hooks| (hooks.pause)(SCOPE.get()))
    });
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

/// Runs a future in a scope, with all tasks that it spawns.
pub fn scoped<F: Future>(scope: Scope, future: F) -> Scoped<F> {
    Scoped { scope, future: Box::pin(future) }
}

pub struct Scoped<F> {
    scope: Scope,
    future: Pin<Box<F>>,
}

impl<F: Future> Future for Scoped<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let scope = self.scope;
        if !HOOKS.with_borrow(|hooks| {
            hooks.as_ref().is_none_or(|hooks| (hooks.may_run)(scope, cx.waker()))
        }) {
            return Poll::Pending;
        }
        let before = SCOPE.replace(scope);
        let polled = self.future.as_mut().poll(cx);
        SCOPE.set(before);
        polled
    }
}

/// Runs on the current tokio runtime. Only openraft's test suites make a value of this type.
#[derive(Debug)]
pub struct ReplicaRuntime(TokioRuntime);

impl ReplicaRuntime {
    /// Spawns a task and reports it to the simulation hooks. The caller owns the handle.
    pub fn spawn_task<T>(future: T) -> tokio::task::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        if HOOKS.with_borrow(Option::is_none) {
            return tokio::spawn(future);
        }
        let scope = SCOPE.get();
        let handle = tokio::spawn(scoped(scope, future));
        HOOKS.with_borrow(|hooks| {
            if let Some(hooks) = hooks {
                (hooks.spawned)(scope, handle.abort_handle());
            }
        });
        handle
    }
}

/// Random numbers from the simulation if there are hooks, otherwise from the system.
#[derive(Debug)]
pub struct ReplicaRng(<TokioRuntime as AsyncRuntime>::ThreadLocalRng);

impl TryRng for ReplicaRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        self.try_next_u64().map(|number| number as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        HOOKS.with_borrow_mut(|hooks| match hooks {
            Some(hooks) => Ok((hooks.random)(SCOPE.get())),
            None => self.0.try_next_u64(),
        })
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        for chunk in out.chunks_mut(8) {
            let bytes = self.try_next_u64()?.to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
        Ok(())
    }
}

impl AsyncRuntime for ReplicaRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = ReplicaRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = watch::OrderedWatch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        Self::spawn_task(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        ReplicaRng(TokioRuntime::thread_rng())
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use rand::Rng;

    use super::*;

    type Spawned = Rc<RefCell<Vec<(Scope, tokio::task::AbortHandle)>>>;

    fn hooks(next: Rc<Cell<u64>>) -> (Hooks, Spawned) {
        let tasks = Rc::new(RefCell::new(Vec::new()));
        let seen = tasks.clone();
        let hooks = Hooks {
            spawned: Box::new(move |scope, task| seen.borrow_mut().push((scope, task))),
            random: Box::new(move |scope| {
                next.set(next.get() + 1);
                next.get() + scope
            }),
            pause: Box::new(Duration::from_secs),
            may_run: Box::new(|scope, _| scope != 13),
            changed: Box::new(|_, _| {}),
        };
        (hooks, tasks)
    }

    #[tokio::test]
    async fn hooks_can_abort_every_task_and_provide_every_random_number() {
        let (installed, tasks) = hooks(Rc::new(Cell::new(41)));
        set_hooks(Some(installed));
        let mut rng = ReplicaRuntime::thread_rng();
        assert_eq!((rng.next_u64(), rng.next_u32()), (42, 43));
        let mut bytes = [0; 9];
        rng.fill_bytes(&mut bytes);
        assert_eq!(bytes, [44, 0, 0, 0, 0, 0, 0, 0, 45]);
        let task = <ReplicaRuntime as AsyncRuntime>::spawn(std::future::pending::<()>());
        tasks.borrow().iter().for_each(|(_, task)| task.abort());
        assert!(task.await.is_err_and(|e| e.is_cancelled()));
        set_hooks(None);
        assert!(
            (0..8).map(|_| ReplicaRuntime::thread_rng().next_u64()).any(|n| n > 100),
            "the machine's again"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn spawned_tasks_inherit_the_scope_and_a_suspended_scope_does_not_run() {
        let (installed, tasks) = hooks(Rc::new(Cell::new(0)));
        set_hooks(Some(installed));
        let grandchild =
            || ReplicaRuntime::spawn_task(async { ReplicaRuntime::thread_rng().next_u64() });
        let number = scoped(7, async move {
            ReplicaRuntime::spawn_task(async move { grandchild().await }).await
        })
        .await;
        assert_eq!(number.expect("no panic").expect("no panic"), 8);
        assert_eq!(tasks.borrow().iter().map(|(scope, _)| *scope).collect::<Vec<_>>(), [7, 7]);
        let began = tokio::time::Instant::now();
        scoped(3, simulate_delay()).await;
        assert_eq!(began.elapsed(), Duration::from_secs(3));
        assert!(futures::poll!(scoped(13, async {})).is_pending(), "held");
        set_hooks(None);
    }
}
