//! The examples for backup jobs.

use nbd_api::job::{Job, JobSettings, UpdateJob};
use nbd_api::{Operation, OperationKind, OperationState};

use super::{Example, example, page, timestamp};

pub(super) fn examples() -> [Example; 6] {
    let settings = JobSettings {
        name: "nightly".into(),
        repository: "offsite".into(),
        at: Some("02:00".into()),
        keep: Some("daily:14 weekly:8".into()),
        ..JobSettings::default()
    };
    let job = Job {
        settings,
        volumes: Some(12),
        next_run: timestamp().unwrap_or_default(),
        last_run: None,
        operation: None,
        runner: None,
        warnings: Vec::new(),
    };
    [
        example("addJob").with("replace", false).sends(&job.settings).gets(&job),
        example("getJob").with("name", "nightly").gets(&job),
        example("updateJob")
            .with("name", "nightly")
            .sends(&UpdateJob { at: Some("02:00".into()), ..UpdateJob::default() })
            .gets(&job),
        example("listJobs").gets(&page(job)),
        example("removeJob").with("name", "nightly"),
        example("runJob").with("name", "nightly").gets(&Operation {
            id: "backup-nightly-7".into(),
            kind: OperationKind::Backup,
            state: OperationState::Running,
            message: "job nightly is queued to run".into(),
            shard: None,
            node: None,
            progress: None,
            cancellable: true,
            reason: None,
        }),
    ]
}
