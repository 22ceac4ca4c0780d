//! Starts tasks without compiling the runtime's task code again for each of them.
//!
//! `tokio::spawn` and `JoinSet` are generic over the future and its result. Each use compiles
//! thousands of lines. The functions here box both, so that all tasks share one copy. A task costs
//! up to three more small allocations.
//!
//! Services use this crate as `nbd_service::tasks`. It is separate, because the profile `release`
//! optimizes this code for speed, and `nbd-service` for size.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{JoinError, JoinHandle, JoinSet};

/// A future behind a pointer.
///
/// Each crate that awaits an `async fn` compiles its body again, with all futures that it awaits.
/// A large public future is therefore returned in a box, and compiled only in its own crate.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The result of any task.
type AnyResult = Box<dyn Any + Send>;

/// Like `tokio::spawn`.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Task<T> {
    Task { handle: spawn_any(erase(Box::pin(future))), result: PhantomData }
}

/// Like `tokio::task::spawn_blocking`. Services call `nbd_service::workers::spawn_blocking`, which
/// also works in simulations.
pub fn spawn_on_pool<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> Task<T> {
    Task { handle: spawn_any_on_pool(Box::new(|| Box::new(work()))), result: PhantomData }
}

/// Like tokio's `JoinHandle`: awaiting it yields the task's result, and dropping it detaches the
/// task.
pub struct Task<T> {
    handle: JoinHandle<AnyResult>,
    result: PhantomData<fn() -> T>,
}

impl<T> Task<T> {
    /// Cancels the task at its next `await`.
    pub fn abort(&self) {
        self.handle.abort();
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.handle).poll(context).map_ok(restore)
    }
}

impl<T> fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handle.fmt(f)
    }
}

/// Like tokio's `JoinSet`: yields results as the tasks end, and dropping it aborts the tasks.
#[derive(Debug)]
pub struct TaskSet<T> {
    tasks: AnySet,
    result: PhantomData<fn() -> T>,
}

impl<T: Send + 'static> TaskSet<T> {
    #[must_use]
    pub fn new() -> Self {
        Self { tasks: AnySet::default(), result: PhantomData }
    }

    pub fn spawn(&mut self, future: impl Future<Output = T> + Send + 'static) {
        self.tasks.spawn(erase(Box::pin(future)));
    }

    /// The number of tasks whose result was not taken yet.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tasks.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tasks.0.is_empty()
    }

    /// Waits for the next task that ends. Returns `None` if the set is empty. Cancelling this
    /// future loses no result.
    pub async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        let ended = std::future::poll_fn(|context| self.tasks.poll_join_next(context)).await?;
        Some(ended.map(restore))
    }

    /// Waits for all tasks, and returns their results in the order in which they ended.
    ///
    /// # Panics
    /// If a task panics or is cancelled.
    pub async fn join_all(self) -> Vec<T> {
        self.tasks.join_all().await.into_iter().map(restore).collect()
    }
}

impl<T: Send + 'static> Default for TaskSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// The part of a [`TaskSet`] that is the same for all results.
#[derive(Debug)]
struct AnySet(JoinSet<AnyResult>);

impl AnySet {
    fn spawn(&mut self, future: BoxFuture<'static, AnyResult>) {
        self.0.spawn(future);
    }

    fn poll_join_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<AnyResult, JoinError>>> {
        self.0.poll_join_next(cx)
    }

    fn join_all(self) -> BoxFuture<'static, Vec<AnyResult>> {
        Box::pin(self.0.join_all())
    }
}

impl Default for AnySet {
    fn default() -> Self {
        Self(JoinSet::new())
    }
}

fn spawn_any(future: BoxFuture<'static, AnyResult>) -> JoinHandle<AnyResult> {
    tokio::spawn(future)
}

fn spawn_any_on_pool(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

/// Takes a boxed future, because an `async` block reserves room for a captured future twice.
fn erase<T: Send + 'static>(future: BoxFuture<'static, T>) -> BoxFuture<'static, AnyResult> {
    Box::pin(async move { Box::new(future.await) as AnyResult })
}

fn restore<T: 'static>(result: AnyResult) -> T {
    *result.downcast().expect("a handle has the result type of its task")
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_task_yields_its_result() {
        assert_eq!(spawn(async { "text".to_owned() }).await.unwrap(), "text");
        assert_eq!(spawn_on_pool(Box::new(|| 7)).await.unwrap(), 7);
        // A result that is itself a box of any type keeps its own box.
        let boxed = spawn(async { Box::new(7_u8) as AnyResult }).await.unwrap();
        assert_eq!(boxed.downcast_ref(), Some(&7_u8));
    }

    #[tokio::test]
    async fn an_aborted_task_reports_it() {
        let task = spawn(std::future::pending::<()>());
        task.abort();
        assert!(task.await.unwrap_err().is_cancelled());
    }

    #[tokio::test]
    async fn a_set_yields_results_as_tasks_end() {
        let (release, released) = oneshot::channel();
        let mut tasks = TaskSet::new();
        tasks.spawn(async { released.await.unwrap() });
        tasks.spawn(async { 1 });
        assert_eq!(tasks.len(), 2);
        assert_eq!(tasks.join_next().await.unwrap().unwrap(), 1);
        release.send(2).unwrap();
        assert_eq!(tasks.join_all().await, [2]);
        assert!(TaskSet::<()>::new().join_next().await.is_none());
    }

    #[tokio::test]
    async fn dropping_a_set_aborts_its_tasks() {
        let (held, dropped) = oneshot::channel::<()>();
        let mut tasks = TaskSet::<()>::new();
        tasks.spawn(async move {
            let _held = held;
            std::future::pending().await
        });
        drop(tasks);
        assert!(dropped.await.is_err());
    }
}
