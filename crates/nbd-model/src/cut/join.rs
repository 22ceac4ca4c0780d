//! Runs futures concurrently, without a runtime.

use std::future::poll_fn;
use std::task::Poll;

/// Returns the results in the order of `futures`. Each wake-up polls all that are unfinished, which
/// is cheap for the 64 calls of the largest round.
pub(super) async fn join_all<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let mut slots: Vec<_> = futures.into_iter().map(|future| (Box::pin(future), None)).collect();
    poll_fn(|context| {
        for (future, result) in slots.iter_mut().filter(|(_, result)| result.is_none()) {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                *result = Some(output);
            }
        }
        if slots.iter().all(|(_, it)| it.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    slots.into_iter().filter_map(|(_, result)| result).collect()
}
