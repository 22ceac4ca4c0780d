//! Resizes a volume. A shrink runs in steps, so that it pauses no other volume.

use nbd_api::{ProblemType, ResizeVolume, Volume};

use crate::{Client, Error, Reply, Request, requests};

impl Client {
    /// Gives a volume a new size. After an error, a shrink may have cut off a part.
    pub fn resize(&self, name: &str, body: &ResizeVolume) -> Result<Reply<Volume>, Error> {
        let mut reply = self.resize_step(name, body, None, None)?;
        loop {
            let Volume { size, id, branch, .. } = reply.value()?;
            if !body.force || size <= body.size {
                return Ok(reply);
            }
            // Another volume can take the name between two steps.
            reply = self.resize_step(name, body, None, Some(&branch.unwrap_or(id)))?;
        }
    }

    /// Grows a volume, or takes one step of a shrink. Fails unless the volume has this `holder`. A
    /// later step names the `branch` that the first one has returned.
    pub fn resize_step(
        &self,
        name: &str,
        body: &ResizeVolume,
        holder: Option<&str>,
        branch: Option<&str>,
    ) -> Result<Reply<Volume>, Error> {
        let step = ResizeStep::new(name, body, holder, branch);
        self.send(&step.request).or_else(|error| self.send(step.fallback(error)?))
    }
}

/// The requests of [`Client::resize_step`].
#[derive(Debug)]
pub struct ResizeStep {
    pub request: Request<Volume>,
    /// Shrinks the volume at once.
    whole: Option<Request<Volume>>,
}

impl ResizeStep {
    pub fn new(
        name: &str,
        body: &ResizeVolume,
        holder: Option<&str>,
        branch: Option<&str>,
    ) -> Self {
        let whole = requests::resize_volume(name, body, holder);
        if !body.force {
            return Self { request: whole, whole: None };
        }
        let request = whole.clone().with("partial", Some(true)).with("branch", branch);
        Self { request, whole: Some(whole) }
    }

    /// The request to send after `error`, because earlier releases do not know steps.
    pub fn fallback(&self, error: Error) -> Result<&Request<Volume>, Error> {
        let is_unknown = error.problem_type() == Some(ProblemType::Malformed);
        self.whole.as_ref().filter(|_| is_unknown).ok_or(error)
    }
}
