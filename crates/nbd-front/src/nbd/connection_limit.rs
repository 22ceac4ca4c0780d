//! Limits the connections of a process, and gives each one a number.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The limit on connections, whether accepted or taken over. Clones share the limit.
#[derive(Debug, Clone)]
pub struct ConnectionLimit {
    permits: Arc<Semaphore>,
    max: u32,
    /// Notified whenever a permit is released.
    released: Arc<Notify>,
    /// The number of the newest connection.
    newest: Arc<AtomicU64>,
}

/// Counts one connection against the limit until dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    /// Identifies the connection in log lines.
    pub(super) number: u64,
    permit: Option<OwnedSemaphorePermit>,
    released: Arc<Notify>,
}

/// Identifies a client's connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionOrigin {
    /// Unique within this process.
    pub(super) number: u64,
    /// The client's address.
    pub(super) peer: SocketAddr,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        drop(self.permit.take());
        self.released.notify_waiters();
    }
}

impl ConnectionLimit {
    /// Allows `max` concurrent connections.
    #[must_use]
    pub fn new(max: u32) -> Self {
        let permits = Arc::new(Semaphore::new(max as usize));
        Self { permits, max, released: Arc::default(), newest: Arc::default() }
    }

    pub(super) const fn max(&self) -> u32 {
        self.max
    }

    /// Admits a connection. Returns `None` at the limit.
    pub(super) fn try_acquire(&self) -> Option<ConnectionPermit> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        let number = self.newest.fetch_add(1, Ordering::Relaxed) + 1;
        Some(ConnectionPermit {
            number,
            permit: Some(permit),
            released: Arc::clone(&self.released),
        })
    }

    /// The number of open connections.
    #[must_use]
    pub fn count(&self) -> usize {
        (self.max as usize).saturating_sub(self.permits.available_permits())
    }

    /// Waits until no connection is open. Takeovers may still add connections in the meantime.
    pub async fn drained(&self) {
        loop {
            // Subscribe before checking, so that no release is missed.
            let released = self.released.notified();
            if self.count() == 0 {
                return;
            }
            released.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn connections_are_limited_and_the_last_close_is_noticed() {
        let connections = ConnectionLimit::new(2);
        let (one, other) = (connections.try_acquire().unwrap(), connections.try_acquire().unwrap());
        assert!(connections.try_acquire().is_none());
        assert_ne!(one.number, other.number);
        assert_eq!(connections.count(), 2);
        drop(one);
        let none_left = connections.drained();
        tokio::pin!(none_left);
        tokio::time::timeout(Duration::from_millis(10), &mut none_left).await.unwrap_err();
        // A draining process may still take over connections that it will pass on.
        let handed_over = connections.try_acquire().expect("a permit is available while draining");
        drop(other);
        tokio::time::timeout(Duration::from_millis(10), &mut none_left).await.unwrap_err();
        drop(handed_over);
        none_left.await;
        assert_eq!(connections.count(), 0);
    }
}
