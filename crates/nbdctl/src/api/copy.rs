//! Lets a copy use the client of `nbdctl`, with its hints.

use nbd_api_client::{Error, Server};
use nbd_copy::{ControlApi, Failure};

use super::{Client, explain};

impl ControlApi for Client {
    fn client(&self) -> Result<&nbd_api_client::Client, Error> {
        self.api()
    }

    fn server(&self) -> &Server {
        &self.settings().server
    }

    fn is_default(&self) -> bool {
        !self.settings().is_explicit
    }

    fn describe(&self, error: &Error, subject: Option<&str>) -> Failure {
        explain::error(self.settings(), error, subject)
    }
}
