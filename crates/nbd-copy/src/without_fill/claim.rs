//! Keeps two imports from writing into one volume at the same time.
//!
//! A claim is a marker in the last two sectors of the volume. The image's data for these sectors is
//! written last. Each sector acts as an atomic register across connections, so the two form a
//! splitter, as in Lamport's fast mutex. At most one of several concurrent imports wins.
//!
//! ```text
//! first := mine ─▶ is second as it was? ─▶ second := mine ─▶ is first mine? ─▶ claimed
//!                          └─ no: another is ahead               └─ no: another came in between
//! ```

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use tokio::time::sleep;

use crate::endpoint::Endpoint;
use crate::failure::Failure;
use crate::failure::FailureKind::Conflict;
use crate::remote::KnownData;

const SECTOR: u64 = 512;

/// The size of a claim in bytes.
const CLAIM: u64 = 2 * SECTOR;

/// The prefix of every marker.
const MAGIC: &[u8] = b"cinderblock: an import of nbdctl is under way\n";

/// How often an import checks that it still holds its claim.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after taking over a claim, so that the previous import can notice and stop.
const TAKEOVER_DELAY: Duration = Duration::from_secs(3);

/// The offset of the claim in a volume of `size` bytes. Returns `size` if the volume is too small
/// for a claim.
pub(crate) const fn offset(size: u64) -> u64 {
    if size < CLAIM { size } else { (size - CLAIM) / SECTOR * SECTOR }
}

/// A random token that identifies one import.
pub(crate) fn new_token() -> String {
    let number = || RandomState::new().build_hasher().finish();
    format!("{:016x}{:016x}", number(), number())
}

/// The right to write to a volume, until another import takes it over.
#[derive(Debug)]
pub(crate) struct Claim {
    target: Endpoint,
    marker: Bytes,
    name: String,
}

impl Claim {
    /// Claims the volume `name` for the import with `token`. Ignores a leftover claim with the
    /// token `previous`. Takes over any other claim only if `take_over` is set.
    ///
    /// # Errors
    /// Another import holds the claim, or is claiming the volume at the same time.
    pub(crate) async fn take(
        target: &Endpoint,
        name: &str,
        token: &str,
        previous: Option<&str>,
        take_over: bool,
    ) -> Result<Self> {
        let claim = Self { target: target.clone(), marker: marker(token), name: name.to_owned() };
        if offset(target.size()) == target.size() {
            return Ok(claim);
        }
        let before = read(target, 1).await?;
        let is_taken =
            before.starts_with(MAGIC) && previous.is_none_or(|token| before != marker(token));
        if is_taken && !take_over {
            return Err(claim.lost());
        }
        claim.write(0).await?;
        if read(target, 1).await? != before {
            return Err(claim.lost());
        }
        claim.write(1).await?;
        if read(target, 0).await? != claim.marker {
            return Err(claim.lost());
        }
        if is_taken {
            sleep(TAKEOVER_DELAY).await;
        }
        Ok(claim)
    }

    /// Runs `work`, and aborts it if another import takes over the claim.
    pub(crate) async fn during<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.expect_marker(true);
        let done = tokio::select! {
            done = work => done?,
            lost = self.watch() => return Err(lost),
        };
        self.check().await?;
        // The last write of the import replaces the marker.
        self.expect_marker(false);
        Ok(done)
    }

    /// Sets whether new connections must find a marker. A missing marker reveals that the volume
    /// was deleted and recreated under the same name.
    fn expect_marker(&self, is_expected: bool) {
        let Endpoint::Remote(remote) = &self.target else { return };
        let marker = KnownData { offset: offset(remote.size()), data: Bytes::from_static(MAGIC) };
        remote.expect_data((is_expected && marker.offset < remote.size()).then_some(marker));
    }

    /// Waits until the claim is lost, and returns the reason. Cancel safe, because it only reads.
    async fn watch(&self) -> anyhow::Error {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.check().await {
                return error;
            }
        }
    }

    /// Fails if another import has claimed the volume.
    async fn check(&self) -> Result<()> {
        if offset(self.target.size()) == self.target.size() {
            return Ok(());
        }
        // An import that lost the race may have overwritten one of the two sectors.
        let is_mine = read(&self.target, 0).await? == self.marker
            || read(&self.target, 1).await? == self.marker;
        if is_mine { Ok(()) } else { Err(self.lost()) }
    }

    async fn write(&self, sector: u64) -> Result<()> {
        let at = offset(self.target.size()) + sector * SECTOR;
        self.target.write(at, self.marker.clone()).await
    }

    fn lost(&self) -> anyhow::Error {
        let message = format!("aborted: another import is writing to volume {}", self.name);
        Failure::new(Conflict, message).into()
    }
}

/// Whether the import with `token` holds the claim on the volume.
pub(crate) async fn is_held_by(target: &Endpoint, token: &str) -> Result<bool> {
    let marker = marker(token);
    let fits = offset(target.size()) < target.size();
    Ok(fits && (read(target, 0).await? == marker || read(target, 1).await? == marker))
}

/// Whether any import has claimed the volume, and has not completed.
pub(crate) async fn is_present(target: &Endpoint) -> Result<bool> {
    let fits = offset(target.size()) < target.size();
    Ok(fits
        && (read(target, 0).await?.starts_with(MAGIC) || read(target, 1).await?.starts_with(MAGIC)))
}

async fn read(target: &Endpoint, sector: u64) -> Result<Vec<u8>> {
    let at = offset(target.size()) + sector * SECTOR;
    target.read(at, vec![0; 512]).await
}

fn marker(token: &str) -> Bytes {
    let mut marker = [MAGIC, token.as_bytes()].concat();
    marker.resize(512, 0);
    marker.into()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::file::LocalFile;

    // Goal: of imports that begin at the same time, at most one copies.
    #[tokio::test]
    async fn at_most_one_concurrent_claim_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        for round in 0..50 {
            let path = directory.path().join(round.to_string());
            let file = LocalFile::create(&path, 1 << 20, 0).unwrap();
            let target = Endpoint::File(Arc::new(file));
            let take = |token: &'static str| {
                let target = target.clone();
                tokio::spawn(async move { Claim::take(&target, "vol1", token, None, false).await })
            };
            let claims = [take("a"), take("b"), take("c")];
            let mut taken = Vec::new();
            for claim in claims {
                taken.extend(claim.await.unwrap());
            }
            assert!(taken.len() <= 1, "{taken:?}");
        }
    }

    #[tokio::test]
    async fn a_claim_that_is_taken_over_is_lost() {
        let directory = tempfile::tempdir().unwrap();
        let file = LocalFile::create(&directory.path().join("volume"), 1 << 20, 0).unwrap();
        let target = Endpoint::File(Arc::new(file));
        let first = Claim::take(&target, "vol1", "a", None, false).await.unwrap();
        first.check().await.unwrap();
        let second = Claim::take(&target, "vol1", "b", Some("a"), false).await.unwrap();
        second.check().await.unwrap();
        let failure = Failure::from(first.check().await.unwrap_err());
        assert_eq!(failure.kind(), Conflict, "{failure}");
    }
}
