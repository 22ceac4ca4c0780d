//! Opens the first session of a new device, and ends the right of the machine's earlier device.
//!
//! With a [`WriterFile`], the steps are these. After a crash between any two of them, the file
//! names the ID that holds the volume.
//!
//! 1. Resume with each stored ID. At most one of them is the volume's last writer.
//! 2. Store the new ID, and that one.
//! 3. Disconnect the resumed session, which frees the volume.
//! 4. Attach with the new ID. No earlier device can resume from now on.
//!
//! If the earlier device resumes before step 4, it keeps the volume, and the new one is refused.
//! Each resume would end the session of that device again, so a refusal repeats only step 4.

use std::time::{Duration, Instant};

use nbd_planted::{Fault, is_planted};
use tokio::time::sleep;

use crate::dial::{Claim, DialError, Session, Target};
use crate::error::Error;
use crate::limits::{LONG_RETRY_DELAY, REPLACE_TIMEOUT, STALL_TIMEOUT};
use crate::writer_file::WriterFile;
use crate::writer_id::WriterId;

impl Target {
    /// Opens the session of a device that has cached nothing. The writer ID must be new. A send on
    /// the socket fails if it blocks for `socket_timeout`.
    ///
    /// # Errors
    /// No server grants the volume within `retry_for`, or the file cannot be written.
    pub async fn first_session(
        &self,
        mut file: Option<&mut WriterFile>,
        socket_timeout: Duration,
        retry_for: Duration,
    ) -> Result<Session, Error> {
        let (started_at, mut retry_for) = (Instant::now(), retry_for);
        if let Some(file) = file.take_if(|_| self.read_only) {
            file.store_reader(self.writer_id)?;
        }
        let mut must_resume = true;
        loop {
            let attempt = async {
                if must_resume && let Some(file) = &mut file {
                    let earlier = self.resume_earlier(file, socket_timeout).await?;
                    file.store(self.writer_id, earlier.as_ref().map(|(id, _)| *id))?;
                    if let Some((_, session)) = earlier {
                        if is_planted(Fault::WriterIdReused) {
                            return Ok(session);
                        }
                        session.close().await;
                        retry_for = retry_for.max(REPLACE_TIMEOUT);
                    }
                }
                Ok(self.dial(Claim::First, None, socket_timeout).await?)
            };
            match attempt.await {
                Err(Error::Dial(error))
                    if (error.is_unavailable() || matches!(error, DialError::Refused(_)))
                        && started_at.elapsed() < retry_for =>
                {
                    // A server that has failed may have lost the disconnect.
                    must_resume = error.is_unavailable();
                    sleep(LONG_RETRY_DELAY).await;
                }
                dialled => return dialled,
            }
        }
    }

    /// Makes the new writer ID the volume's last writer, so that another program can resume it.
    ///
    /// # Errors
    /// No server knows the volume, or none grants it within `retry_for`.
    pub async fn register_writer(&self, retry_for: Duration) -> Result<(), Error> {
        // Ask as a reader first, because a writer would create a missing volume.
        Self { read_only: true, ..self.clone() }.size().await?;
        self.first_session(None, STALL_TIMEOUT, retry_for).await?.close().await;
        Ok(())
    }

    /// Opens a session with the ID in `file` that is the volume's last writer, if there is one.
    async fn resume_earlier(
        &self,
        file: &WriterFile,
        socket_timeout: Duration,
    ) -> Result<Option<(WriterId, Session)>, DialError> {
        let ids: Vec<_> = file.ids().filter(|id| *id != self.writer_id).collect();
        for writer_id in ids {
            let earlier = Self { writer_id, ..self.clone() };
            match earlier.dial(Claim::Resume, None, socket_timeout).await {
                Ok(session) => return Ok(Some((writer_id, session))),
                Err(DialError::Refused(_) | DialError::NoVolume) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}
