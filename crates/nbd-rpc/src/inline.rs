//! Runs the tasks of a gRPC connection on the thread that has something to send.
//!
//! hyper passes a message through two tasks before it reaches the socket. Waking them often wakes
//! other threads, which costs more than the sending itself. An inline task is an ordinary task of
//! the runtime, with one difference. If [`run_inline`] wakes it, the calling thread polls it.
//!
//! Everything else that wakes the task, such as its socket or a timer, goes through the runtime.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

use crate::BoxFuture;
use crate::limits::INLINE_POLLS_MAX;

thread_local! {
    static WOKEN: RefCell<Woken> =
        const { RefCell::new(Woken { is_collecting: false, tasks: VecDeque::new() }) };
}

/// Calls `wake`, and then polls the inline tasks that it has woken, and those that they wake.
///
/// Never waits: the runtime gets the tasks that another thread is polling. A nested call leaves
/// its tasks to the outer call. The thread must be inside the context of the tasks' runtime.
pub fn run_inline(wake: &mut dyn FnMut()) {
    if WOKEN.with_borrow_mut(|woken| std::mem::replace(&mut woken.is_collecting, true)) {
        return wake();
    }
    let _collecting = Collecting;
    wake();
    for _ in 0..INLINE_POLLS_MAX {
        let Some(task) = next_woken() else { return };
        task.poll_inline();
    }
}

/// Starts the tasks of a channel as inline tasks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InlineExecutor;

impl hyper::rt::Executor<BoxFuture<'static, ()>> for InlineExecutor {
    fn execute(&self, future: BoxFuture<'static, ()>) {
        let task = InlineTask { future: Mutex::new(Some(future)), host: OnceLock::new() };
        tokio::spawn(Host(Arc::new(task)));
    }
}

/// The inline tasks that this thread has woken within [`run_inline`].
struct Woken {
    is_collecting: bool,
    tasks: VecDeque<Arc<InlineTask>>,
}

fn next_woken() -> Option<Arc<InlineTask>> {
    WOKEN.with_borrow_mut(|woken| woken.tasks.pop_front())
}

/// Ends [`run_inline`], also after a panic. The runtime gets the remaining tasks.
struct Collecting;

impl Drop for Collecting {
    fn drop(&mut self) {
        WOKEN.with_borrow_mut(|woken| woken.is_collecting = false);
        while let Some(task) = next_woken() {
            task.wake_host();
        }
    }
}

struct InlineTask {
    /// `None` once the task has ended. The thread that polls holds the lock.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    /// Wakes the task's [`Host`]. The host sets it before the future's first poll.
    host: OnceLock<Waker>,
}

impl InlineTask {
    fn poll_inline(self: &Arc<Self>) {
        let polled = self.future.try_lock().map(|mut future| self.poll(&mut future));
        // Another thread's poll may miss the news. After the last poll, the host must end too.
        if polled != Some(Poll::Pending) {
            self.wake_host();
        }
    }

    fn poll(self: &Arc<Self>, future: &mut Option<BoxFuture<'static, ()>>) -> Poll<()> {
        // After a panic, the future is gone and so is never polled again.
        let Some(mut running) = future.take() else { return Poll::Ready(()) };
        let waker = Waker::from(Arc::clone(self));
        let polled = running.as_mut().poll(&mut Context::from_waker(&waker));
        *future = polled.is_pending().then_some(running);
        polled
    }

    fn wake_host(&self) {
        if let Some(host) = self.host.get() {
            host.wake_by_ref();
        }
    }
}

impl Wake for InlineTask {
    fn wake(self: Arc<Self>) {
        let collect = |woken: &RefCell<Woken>| {
            let Woken { is_collecting, tasks } = &mut *woken.borrow_mut();
            if *is_collecting && !tasks.iter().any(|task| Arc::ptr_eq(task, &self)) {
                tasks.push_back(Arc::clone(&self));
            }
            *is_collecting
        };
        // A thread that is exiting may have lost its thread-local values.
        if WOKEN.try_with(collect) != Ok(true) {
            self.wake_host();
        }
    }
}

/// The runtime's side of an inline task. It owns the future, so no thread can poll the future after
/// the runtime has shut down.
struct Host(Arc<InlineTask>);

impl Future for Host {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // A task of the runtime has the same waker for all its life.
        self.0.host.get_or_init(|| context.waker().clone());
        self.0.poll(&mut self.0.future.lock())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let future = self.0.future.lock().take();
        drop(future);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;
    use std::time::Duration;

    use hyper::rt::Executor as _;
    use tokio::sync::{mpsc, oneshot};
    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// A chain of inline tasks, each of which passes numbers on to the next.
    fn chain(tasks: usize, capacity: usize) -> (mpsc::Sender<usize>, mpsc::Receiver<usize>) {
        let (first, mut last) = mpsc::channel(capacity);
        for _ in 0..tasks {
            let (output, next) = mpsc::channel(capacity);
            let mut input = std::mem::replace(&mut last, next);
            InlineExecutor.execute(Box::pin(async move {
                while let Some(number) = input.recv().await {
                    let _ = output.send(number).await;
                }
            }));
        }
        (first, last)
    }

    /// Sends a number through the runtime, so that all tasks wait afterwards.
    async fn settle((input, output): &mut (mpsc::Sender<usize>, mpsc::Receiver<usize>)) {
        input.send(0).await.unwrap();
        assert_eq!(timeout(TIMEOUT, output.recv()).await, Ok(Some(0)));
    }

    // Method: this runtime has one thread, so it runs no task before the next `await`.
    #[tokio::test]
    async fn woken_tasks_run_before_the_outermost_call_returns() {
        let mut chain = chain(2, 4);
        settle(&mut chain).await;
        let (input, mut output) = chain;
        run_inline(&mut || {
            run_inline(&mut || input.try_send(1).unwrap());
            assert!(output.is_empty());
        });
        assert_eq!(output.try_recv(), Ok(1));
        input.try_send(2).unwrap();
        assert!(output.is_empty(), "other wake-ups go through the runtime");
        assert_eq!(timeout(TIMEOUT, output.recv()).await, Ok(Some(2)));
    }

    #[tokio::test]
    async fn the_runtime_continues_a_task_that_keeps_waking_itself() {
        let (polls, (start, started)) = (Arc::new(AtomicUsize::new(0)), oneshot::channel());
        let (counted, (end, ended)) = (Arc::clone(&polls), oneshot::channel());
        InlineExecutor.execute(Box::pin(async move {
            started.await.unwrap();
            let spin = std::future::poll_fn(|context| {
                context.waker().wake_by_ref();
                let is_done = counted.fetch_add(1, Ordering::Relaxed) == 2 * INLINE_POLLS_MAX;
                if is_done { Poll::Ready(()) } else { Poll::Pending }
            });
            spin.await;
            end.send(()).unwrap();
        }));
        settle(&mut chain(1, 1)).await;
        let mut start = Some(start);
        run_inline(&mut || start.take().unwrap().send(()).unwrap());
        assert_eq!(polls.load(Ordering::Relaxed), INLINE_POLLS_MAX);
        timeout(TIMEOUT, ended).await.unwrap().unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_is_lost_among_threads() {
        let (threads, each) = (3, 2000);
        let (input, mut output) = chain(2, threads * each);
        let senders: Vec<_> = (0..threads)
            .map(|_| input.clone())
            .map(|input| {
                let send = move |number| run_inline(&mut || input.try_send(number).unwrap());
                thread::spawn(move || (0..each).for_each(send))
            })
            .collect();
        for _ in 0..threads * each {
            timeout(TIMEOUT, output.recv()).await.unwrap().unwrap();
        }
        senders.into_iter().for_each(|sender| sender.join().unwrap());
    }

    #[test]
    fn a_task_ends_with_its_runtime() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (input, _output) = runtime.block_on(async {
            let mut chain = chain(1, 4);
            settle(&mut chain).await;
            chain
        });
        drop(runtime);
        assert!(input.is_closed());
    }
}
