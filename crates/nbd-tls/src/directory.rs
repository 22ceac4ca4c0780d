//! The handle of a TLS directory, which follows its files.
//!
//! | metric | meaning |
//! | --- | --- |
//! | `tls_certificate_seconds_left` | time until the first of the certificates in effect expires |
//! | `tls_certificate_expiring` | 1 if a certificate in `file` expires soon or has expired |
//! | `tls_last_reload_successful` | 0 while a file cannot be used, otherwise 1 |

use std::convert::Infallible;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use metrics::{describe_gauge, gauge};
use nbd_planted::{Fault, is_planted};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tracing::{error, info};

use crate::distributed::Distributed;
use crate::files::{Authorities, Files, Owner, revoked_by};
use crate::limits::{POLL_INTERVAL, SETTLE_TIME};
use crate::loaded::Loaded;
use crate::names::RevokedNames;
use crate::pinned::Servers;
use crate::stream::Secured;
use crate::{BoxFuture, Certificate, LoadError, Policy, Reason, pem, verify};

/// One TLS directory. Clones share the files in effect.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    dir: PathBuf,
    loaded: watch::Sender<Arc<Loaded>>,
    /// What the last reload found wrong. The lock also lets only one reload run at a time.
    problems: Mutex<Vec<LoadError>>,
    /// The streams whose peer has a certificate. Closed ones stay until the list is full.
    streams: Mutex<Vec<Weak<Secured>>>,
    renewal_error: Mutex<Option<String>>,
    /// Its lock comes before that of `problems`.
    distributed: Mutex<Distributed>,
}

/// Reports that other files have taken effect.
#[derive(Debug, Clone)]
pub struct Changes(watch::Receiver<Arc<Loaded>>);

impl Tls {
    /// Reads the directory of a process, which has `server-cert.pem`. This blocks.
    ///
    /// # Errors
    /// A file is missing or unusable. An expired certificate is no error.
    pub fn open(dir: &Path) -> Result<Self, LoadError> {
        Self::open_as(dir, Owner::Process)
    }

    /// Reads the directory of a client. It presents `client-cert.pem`, or else `server-cert.pem`.
    /// Without either, it only verifies servers. This blocks.
    ///
    /// # Errors
    /// `ca-cert.pem` is missing, or a file is unusable.
    pub fn open_client(dir: &Path) -> Result<Self, LoadError> {
        Self::open_as(dir, Owner::Client)
    }

    /// A client without a directory, which can only connect with [`Protocol::Http`] and thus trusts
    /// the system's CAs.
    ///
    /// [`Protocol::Http`]: crate::Protocol::Http
    #[must_use]
    pub fn system() -> Self {
        Self::without_directory(verify::no_authorities(), Servers::Named)
    }

    pub(crate) fn without_directory(authorities: Authorities, servers: Servers) -> Self {
        let loaded = Loaded {
            owner: Owner::Client,
            authorities,
            servers,
            own: None,
            http: None,
            revoked: Arc::default(),
            revoked_names: Arc::default(),
            revocation_number: 0,
            revocations_hash: None,
            policy: Policy::default(),
        };
        Self::with(PathBuf::new(), loaded)
    }

    /// A handle of the same directory that connects only to the control APIs of its CAs.
    #[must_use]
    pub fn only_control_apis(&self) -> Self {
        Self::with(
            self.0.dir.clone(),
            Loaded { servers: Servers::ControlApis, ..Loaded::clone(&self.loaded()) },
        )
    }

    fn open_as(dir: &Path, owner: Owner) -> Result<Self, LoadError> {
        Ok(Self::with(dir.to_owned(), Loaded::first(&Files::read(dir, owner), owner)?))
    }

    fn with(dir: PathBuf, loaded: Loaded) -> Self {
        let loaded = watch::Sender::new(Arc::new(loaded));
        Self(Arc::new(Shared {
            dir,
            loaded,
            problems: Mutex::default(),
            streams: Mutex::default(),
            renewal_error: Mutex::default(),
            distributed: Mutex::default(),
        }))
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// The policy in effect.
    #[must_use]
    pub fn policy(&self) -> Policy {
        self.0.loaded.borrow().policy.clone()
    }

    /// The certificate that this side presents. A process always has one.
    #[must_use]
    pub fn certificate(&self) -> Option<Certificate> {
        Some(self.loaded().own.as_ref()?.certificate.clone())
    }

    /// The certificates in `ca-cert.pem`.
    #[must_use]
    pub fn ca_certificates(&self) -> Vec<Certificate> {
        self.loaded().authorities.certificates.clone()
    }

    /// Whether the CAs in effect are exactly those of `text`, which is in PEM format.
    #[must_use]
    pub fn has_only_cas(&self, text: &str) -> bool {
        let blocks = pem::blocks(text).unwrap_or_default();
        blocks.iter().filter_map(|block| Certificate::from_pem(block)).eq(self.ca_certificates())
    }

    /// Why peers with the same CAs refuse this side's certificate now.
    #[must_use]
    pub fn defect(&self) -> Option<Reason> {
        self.loaded().own_defect()
    }

    /// The files that the last reload could not use.
    #[must_use]
    pub fn problems(&self) -> Vec<LoadError> {
        self.0.problems.lock().clone()
    }

    /// Why the automatic renewal fails, as its task has last reported.
    #[must_use]
    pub fn renewal_error(&self) -> Option<String> {
        self.0.renewal_error.lock().clone()
    }

    pub fn set_renewal_error(&self, error: Option<String>) {
        *self.0.renewal_error.lock() = error;
    }

    /// The highest number of a revocation list in the files, or 0.
    #[must_use]
    pub fn revocation_number(&self) -> u64 {
        self.0.loaded.borrow().revocation_number
    }

    #[must_use]
    pub fn is_revoked(&self, certificate: &Certificate) -> bool {
        self.0.loaded.borrow().is_revoked(certificate)
    }

    /// Whether a revocation list of any CA has this serial number.
    #[must_use]
    pub fn lists_as_revoked(&self, serial: &str) -> bool {
        self.loaded().revoked.iter().any(|(_, listed)| listed == serial)
    }

    /// Ends when `certificate` is revoked. A [`Stream`](crate::Stream) does not need this: it
    /// closes itself.
    #[must_use]
    pub fn revoked(&self, certificate: &Certificate) -> BoxFuture<'static, ()> {
        let (mut changes, certificate) = (self.changes(), certificate.clone());
        Box::pin(async move {
            while !changes.0.borrow_and_update().is_revoked(&certificate) {
                changes.changed().await;
            }
        })
    }

    /// Watches for changes from now on.
    #[must_use]
    pub fn changes(&self) -> Changes {
        Changes(self.0.loaded.subscribe())
    }

    /// Reads the directory now, and returns the files that cannot be used. This blocks.
    pub fn reload(&self) -> Vec<LoadError> {
        self.apply(&self.read())
    }

    /// Reloads changed files and updates the metrics, for ever. Run it once for each directory.
    #[must_use]
    pub fn follow(&self) -> BoxFuture<'static, Infallible> {
        let tls = self.clone();
        Box::pin(async move {
            describe_gauge!(
                "tls_certificate_seconds_left",
                "Time until the first certificate in the TLS directory expires."
            );
            describe_gauge!("tls_certificate_expiring", "1 if a certificate expires soon, else 0.");
            describe_gauge!("tls_last_reload_successful", "0 if a TLS file is unusable, else 1.");
            let mut seen = None;
            tls.log_state("TLS enabled");
            loop {
                tls.update_metrics();
                let reader = tls.clone();
                let files = tokio::task::spawn_blocking(move || reader.read()).await.ok();
                let is_settled = files == seen;
                // Unchanged files are checked again, because certificates begin and end with time.
                if let Some(files) = files.as_ref().filter(|_| is_settled) {
                    tls.apply(files);
                }
                seen = files;
                tokio::time::sleep(if is_settled { POLL_INTERVAL } else { SETTLE_TIME }).await;
            }
        })
    }

    pub(crate) fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.0.loaded.borrow())
    }

    pub(crate) fn distributed(&self) -> MutexGuard<'_, Distributed> {
        self.0.distributed.lock()
    }

    pub(crate) fn add_revoked(&self, lists: &str) {
        let listed = revoked_by(lists);
        let _only_reload = self.0.problems.lock();
        let mut new = Loaded::clone(&self.loaded());
        new.add_revoked(listed);
        self.put_into_effect(new, "revocations of the cluster loaded");
    }

    pub(crate) fn set_revoked_names(&self, names: RevokedNames) {
        let _only_reload = self.0.problems.lock();
        let new = Loaded { revoked_names: Arc::new(names), ..Loaded::clone(&self.loaded()) };
        self.put_into_effect(new, "revoked names of the cluster loaded");
    }

    /// Makes a later revocation close `stream`. Also covers one that came during the handshake.
    pub(crate) fn register(&self, stream: &Arc<Secured>) {
        let Some(peer) = stream.peer() else { return };
        let mut streams = self.0.streams.lock();
        if streams.len() == streams.capacity() {
            streams.retain(|stream| stream.strong_count() > 0);
            let open = streams.len();
            streams.reserve(open);
        }
        streams.push(Arc::downgrade(stream));
        if self.is_revoked(peer) {
            stream.revoke();
        }
    }

    fn update_metrics(&self) {
        if let Some(first) = self.expiries().first() {
            gauge!("tls_certificate_seconds_left").set(first.seconds_left as f64);
        }
        for (file, expiry) in self.expiring() {
            gauge!("tls_certificate_expiring", "file" => file).set(u8::from(expiry.is_some()));
        }
        gauge!("tls_last_reload_successful").set(u8::from(self.problems().is_empty()));
    }

    fn read(&self) -> Files {
        let mut files = Files::read(&self.0.dir, self.loaded().owner);
        self.distributed().complete(&mut files);
        files
    }

    fn apply(&self, files: &Files) -> Vec<LoadError> {
        let mut known = self.0.problems.lock();
        let (new, problems) = self.loaded().next(files);
        for problem in problems.iter().filter(|problem| !known.contains(problem)) {
            let (file, reason) = (problem.path.display(), &problem.reason);
            error!(%file, reason, "cannot use a TLS file: valid files stay in effect");
        }
        self.put_into_effect(new, "TLS files reloaded");
        if is_planted(Fault::ReloadDisconnects) && !problems.is_empty() {
            self.close_streams(|_| true);
        }
        known.clone_from(&problems);
        problems
    }

    /// The caller holds the lock of `problems`.
    fn put_into_effect(&self, new: Loaded, event: &str) {
        if new.differs_from(&self.loaded()) {
            self.0.loaded.send_replace(Arc::new(new));
            self.log_state(event);
            if !is_planted(Fault::RevokedStaysConnected) {
                self.close_streams(|peer| self.is_revoked(peer));
            }
        } else if new.revocations_hash != self.loaded().revocations_hash {
            // No user can tell the difference, so none is woken.
            self.0.loaded.send_if_modified(|loaded| {
                Arc::make_mut(loaded).revocations_hash = new.revocations_hash;
                false
            });
        }
    }

    /// A process that loads a revocation closes the connections of this certificate.
    fn close_streams(&self, is_revoked: impl Fn(&Certificate) -> bool) {
        for stream in self.open_streams().iter().filter(|it| it.peer().is_some_and(&is_revoked)) {
            stream.revoke();
        }
    }

    pub(crate) fn open_streams(&self) -> Vec<Arc<Secured>> {
        self.0.streams.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn log_state(&self, event: &str) {
        let loaded = self.loaded();
        let own = loaded.own.as_ref().map(|own| &own.certificate);
        info!(
            dir = %self.0.dir.display(),
            certificate = own.map(|own| tracing::field::display(&own.identity)),
            days_left = own.map(|own| own.seconds_left() / (24 * 3600)),
            authorities = loaded.authorities.certificates.len(),
            revoked = loaded.revoked.len(),
            policy = %loaded.policy,
            "{event}"
        );
    }
}

impl Changes {
    /// Waits for the next change. Cancel safe.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            // All handles are gone, so nothing changes any more.
            std::future::pending().await
        }
    }
}

/// The directory and its policy, for `--check-config`.
impl fmt::Display for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policy = self.policy();
        let renew = policy.renew.as_ref().map(|url| format!(", renew {url}")).unwrap_or_default();
        write!(f, "{} ({policy}{renew})", self.0.dir.display())
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.0.dir).finish()
    }
}
