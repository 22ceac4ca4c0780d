//! Resizes a volume. A shrink runs in steps, so that it pauses no other volume.

use nbd_api::{ProblemType, ResizeVolume, Volume};

use crate::{Client, Error, Reply, requests};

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
        let whole = requests::resize_volume(name, body, holder);
        if !body.force {
            return self.send(&whole);
        }
        let step = whole.clone().with("partial", Some(true)).with("branch", branch);
        match self.send(&step) {
            // Earlier releases do not know the parameters.
            Err(error) if error.problem_type() == Some(ProblemType::Malformed) => self.send(&whole),
            result => result,
        }
    }
}
