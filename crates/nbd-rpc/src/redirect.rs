//! Converts the types of [`nbd_model::redirect`] to gRPC messages and back.

use nbd_model::redirect::{Answer, Side};
use nbd_model::{NameHolder, Redirect, RedirectStep, VolumeId};

use crate::v1::name_holder::Holder;
use crate::{origin_from_wire, v1};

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

impl From<Answer> for v1::NameHolder {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Holder(holder) => holder.into(),
            Answer::Moved(to) => Self { holder: Some(Holder::MovedTo(to.into())) },
        }
    }
}

/// Returns `None` if the answer names an impossible split.
#[must_use]
pub fn answer_of(wire: v1::NameHolder) -> Option<Answer> {
    Some(Answer::Holder(match wire.holder {
        None => NameHolder::Nobody,
        Some(Holder::Volume(id)) => NameHolder::Volume(VolumeId(id)),
        Some(Holder::Pending(id)) => NameHolder::Pending(VolumeId(id)),
        Some(Holder::Redirect(id)) => NameHolder::Redirect(VolumeId(id)),
        Some(Holder::MovedTo(to)) => return origin_from_wire(to).map(Answer::Moved),
    }))
}

/// Builds the request that looks up the names of `redirects`. The caller sets the target.
#[must_use]
pub fn look_up_request(side: Side, redirects: &[Redirect]) -> v1::LookUpNamesRequest {
    let id = |redirect: &Redirect| if side == Side::Home { 0 } else { redirect.volume.0 };
    let (names, volumes) = redirects.iter().map(|it| (it.name.to_string(), id(it))).unzip();
    v1::LookUpNamesRequest { target: None, names, volumes }
}

/// What a look-up asks about each name.
pub fn questions_of(request: &v1::LookUpNamesRequest) -> impl Iterator<Item = (Side, Redirect)> {
    let ids = request.volumes.iter().copied().chain(std::iter::repeat(0));
    request.names.iter().zip(ids).map(|(name, id)| {
        let side = if id == 0 { Side::Home } else { Side::Volume };
        (side, Redirect::new(name.as_str(), VolumeId(id)))
    })
}

/// The answers in a reply. Returns `None` unless there is one for each of the `asked` names.
#[must_use]
pub fn answers_of(reply: v1::LookUpNamesReply, asked: usize) -> Option<Vec<Answer>> {
    (reply.holders.len() == asked).then(|| reply.holders.into_iter().map(answer_of).collect())?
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
