//! Calls many shards or nodes at once.

use std::collections::BTreeMap;

use nbd_service::panics::contained;
use nbd_service::tasks::TaskSet;
use nbd_service::trace::in_current_trace;

use crate::limits::SHARDS_AT_ONCE;

/// Runs `call` for each item, at most [`SHARDS_AT_ONCE`] at a time. Results keep the order of the
/// items.
pub async fn fan_out<I, T, C>(items: impl IntoIterator<Item = I>, call: impl Fn(I) -> C) -> Vec<T>
where
    T: Send + 'static,
    C: Future<Output = T> + Send + 'static,
{
    let mut items = items.into_iter().enumerate();
    let mut in_flight = TaskSet::new();
    let mut done = BTreeMap::new();
    loop {
        while in_flight.len() < SHARDS_AT_ONCE
            && let Some((index, item)) = items.next()
        {
            // A panic is resumed below, in the task of the request.
            let call = contained(in_current_trace(call(item)));
            in_flight.spawn(async move { (index, call.await) });
        }
        match in_flight.join_next().await {
            Some(Ok((index, result))) => done.insert(index, result),
            Some(Err(error)) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // Only dropping the set aborts its tasks.
                Err(error) => unreachable!("{error}"),
            },
            None => return done.into_values().collect(),
        };
    }
}
