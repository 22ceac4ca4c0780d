//! Converts the types of [`nbd_model::redirect`] to gRPC messages and back.

use nbd_model::{NameHolder, Redirect, RedirectStep, VolumeId};

use crate::v1;
use crate::v1::name_holder::Holder;

/// Maximum number of names in one `LookUpNames` call. Even the longest names fill only 1 MiB.
pub const NAMES_MAX: usize = 256;

impl From<NameHolder> for v1::NameHolder {
    fn from(holder: NameHolder) -> Self {
        let holder = match holder {
            NameHolder::Nobody => None,
            NameHolder::Volume(id) => Some(Holder::Volume(id.0)),
            NameHolder::Pending(id) => Some(Holder::Pending(id.0)),
            NameHolder::Redirect(id) => Some(Holder::Redirect(id.0)),
        };
        Self { holder }
    }
}

impl From<v1::NameHolder> for NameHolder {
    fn from(wire: v1::NameHolder) -> Self {
        match wire.holder {
            None => Self::Nobody,
            Some(Holder::Volume(id)) => Self::Volume(VolumeId(id)),
            Some(Holder::Pending(id)) => Self::Pending(VolumeId(id)),
            Some(Holder::Redirect(id)) => Self::Redirect(VolumeId(id)),
        }
    }
}

/// Builds the request that looks up the names of `redirects`. The caller sets the target.
#[must_use]
pub fn look_up_request(redirects: &[Redirect]) -> v1::LookUpNamesRequest {
    let names = redirects.iter().map(|redirect| redirect.name.to_string()).collect();
    v1::LookUpNamesRequest { target: None, names }
}

/// The holders in a reply. Returns `None` unless there is one for each of the `asked` names.
#[must_use]
pub fn holders_of(reply: v1::LookUpNamesReply, asked: usize) -> Option<Vec<NameHolder>> {
    (reply.holders.len() == asked).then(|| reply.holders.into_iter().map(Into::into).collect())
}

/// Builds the request for a step. The caller sets the target.
#[must_use]
pub fn step_request(step: RedirectStep, redirect: &Redirect) -> v1::StepRedirectRequest {
    let step = match step {
        RedirectStep::Set => v1::RedirectStep::Set,
        RedirectStep::Remove => v1::RedirectStep::Remove,
        RedirectStep::Confirm => v1::RedirectStep::Confirm,
        RedirectStep::Discard => v1::RedirectStep::Discard,
    };
    let (name, volume) = (redirect.name.to_string(), redirect.volume.0);
    v1::StepRedirectRequest { target: None, step: step.into(), name, volume }
}

/// The step that a request asks for. Returns `None` if it is unknown.
#[must_use]
pub fn step_of(request: &v1::StepRedirectRequest) -> Option<RedirectStep> {
    Some(match request.step() {
        v1::RedirectStep::Unspecified => return None,
        v1::RedirectStep::Set => RedirectStep::Set,
        v1::RedirectStep::Remove => RedirectStep::Remove,
        v1::RedirectStep::Confirm => RedirectStep::Confirm,
        v1::RedirectStep::Discard => RedirectStep::Discard,
    })
}
