//! Resizes a volume. A shrink runs in steps, so that it pauses no other volume.

use nbd_api::{ProblemType, ResizeVolume, Volume};

use crate::{Client, Error, Reply, requests};

impl Client {
    /// Gives a volume a new size. After an error, a shrink may have cut off a part.
    pub fn resize(&self, name: &str, body: &ResizeVolume) -> Result<Reply<Volume>, Error> {
        let whole = requests::resize_volume(name, body, None);
        if !body.force {
            return self.send(&whole);
        }
        let step = whole.clone().with("partial", Some(true));
        loop {
            match self.send(&step) {
                Ok(reply) if reply.value()?.size > body.size => {}
                // Earlier releases do not know the parameter.
                Err(error) if error.problem_type() == Some(ProblemType::Malformed) => {
                    return self.send(&whole);
                }
                result => return result,
            }
        }
    }
}
