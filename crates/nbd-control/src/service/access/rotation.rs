//! Takes the next step of a change of the CA, once all holders have followed the present one.

use nbd_api::ProcessKind;
use nbd_api::access::{RotateCa, Rotation, RotationStep};
use nbd_ca::AccessRecord;
use nbd_model::EventKind;
use nbd_rpc::v1::Event;

use super::processes::{Loaded, check_majorities};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

impl Scope {
    pub(crate) async fn rotate(&self, order: RotateCa) -> Result<Rotation, ErrorResponse> {
        self.managed_record()?;
        let seen = self.change_access(|record, _| Ok(record.clone())).await?;
        if seen.oldest_ca() != order.from {
            return self.end_rotation().await;
        }
        let (step, (overview, mut behind)) = (seen.rotation_step(), self.survey(&seen).await);
        let controls = || behind.iter().filter(|(it, _)| it.kind == ProcessKind::Control);
        let keepers =
            controls().filter(|it| it.1.as_ref().is_some_and(|it| !it.lacks_ca_keys)).count();
        let is_only_key = keepers == 1 && controls().count() > 1;
        // The machines with the next key have lost their system disks, so the step starts again.
        let is_key_lost =
            step == RotationStep::Trust && keepers == 0 && controls().all(|it| it.1.is_some());
        behind.retain(|(_, loaded)| is_behind(&seen, loaded.as_ref()));
        let mut missing =
            Vec::from_iter(seen.unrotated().iter().map(|(role, name)| format!("{role} {name}")));
        if missing.is_empty() {
            missing.extend(behind.iter().map(|(name, _)| name.to_string()));
        }
        if !missing.is_empty() && order.force != Some(step) && !is_key_lost {
            return Ok(Rotation { step, missing });
        }
        if is_only_key && step == RotationStep::Trust {
            return Err(ErrorResponse::conflict(
                "only one control API has the next CA's key, and its loss would end all \
                 renewals: start the others",
            ));
        }
        check_majorities(&overview, |node, _| {
            behind.iter().any(|(it, _)| it.kind == ProcessKind::Node && it.name == node)
        })?;
        if step == RotationStep::Processes && seen.is_of_oldest_ca(&self.own_process().await.serial)
        {
            return Err(ErrorResponse::conflict(
                "this control API still needs the old CA: see its log, or run `nbdctl ca renew`",
            ));
        }
        let changed = self.change_access(move |record, ca| {
            // The survey says nothing about a holder that has joined since.
            let is_unchanged = *record == seen;
            if is_unchanged {
                record.rotate(ca)?;
            }
            Ok(is_unchanged.then(|| record.rotation_step()))
        });
        let Some(next) = changed.await? else {
            // The step `none` would tell the caller that the change is complete.
            let step = if step == RotationStep::None { RotationStep::Trust } else { step };
            return Ok(Rotation { step, missing: Vec::new() });
        };
        if step == RotationStep::None {
            self.record(Event::of(
                EventKind::CaRotation,
                format!("began to replace the CA {}", order.from),
            ));
        } else if next == RotationStep::None {
            self.record(Event::of(EventKind::CaRotation, format!("retired the CA {}", order.from)));
            return self.end_rotation().await;
        }
        Ok(Rotation { step: next, missing: Vec::new() })
    }

    /// The last step lasts until no running process trusts the old CA.
    async fn end_rotation(&self) -> Result<Rotation, ErrorResponse> {
        let unconfirmed = self.confirm(Vec::new()).await?.unconfirmed;
        let step =
            if unconfirmed.is_empty() { RotationStep::None } else { RotationStep::Processes };
        Ok(Rotation { step, missing: unconfirmed.iter().map(ToString::to_string).collect() })
    }
}

fn is_behind(record: &AccessRecord, loaded: Option<&Loaded>) -> bool {
    match record.rotation_step() {
        RotationStep::None | RotationStep::Clients => false,
        RotationStep::Trust => loaded
            .is_none_or(|it| it.lacks_ca_keys || it.revocation_number < record.revocation_number()),
        RotationStep::Processes => loaded.is_none_or(|it| record.is_of_oldest_ca(&it.serial)),
    }
}
