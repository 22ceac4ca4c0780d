//! Saved settings as the commands that would make them.

use nbd_api::command::Command;
use nbd_api::job::{JobSettings, exact_time};
use nbd_api::receiver::AddReceiver;
use nbd_api::saved_settings::{SavedDefaults, SavedSettings};
use nbd_service::ByteSize;

/// `URL` and `FILE` stand for secrets.
pub(crate) fn lines(settings: &SavedSettings) -> Vec<String> {
    let SavedSettings { cluster: _, repositories, jobs, quotas, receivers, defaults } = settings;
    let mut commands = vec![cluster(defaults)];
    commands.extend(repositories.iter().map(|it| {
        Command::new("repo add", &[&it.name, &it.location]).option("--key-file", "FILE")
    }));
    commands.extend(jobs.iter().map(JobSettings::command));
    commands.extend(quotas.iter().map(|(project, quota)| {
        Command::new("project set", &[project])
            .option("--quota", &text(quota.bytes.map(ByteSize::new)))
            .option("--max-volumes", &text(quota.volumes))
    }));
    commands.extend(receivers.iter().map(receiver));
    commands.into_iter().map(|command| command.line(None)).collect()
}

fn cluster(defaults: &SavedDefaults) -> Command {
    Command::new("cluster set", &[])
        .option("--replace-after", &text(defaults.replace_after_seconds.map(exact_time)))
        .option("--keep-deleted", &text(defaults.keep_deleted_seconds.map(exact_time)))
        .option("--replicas", &text(defaults.replicas))
        .option("--auto-create", &text(defaults.auto_create))
        .option("--default-size", &text(defaults.default_size.map(ByteSize::new)))
        .option("--copy-rate", &text(defaults.copy_rate.map(ByteSize::new)))
}

fn receiver(saved: &AddReceiver) -> Command {
    let command = Command::new("notify add", &[&saved.name, "URL"])
        .option("--format", saved.format.map_or("", |format| format.as_str()))
        .option("--from", &text(saved.from.as_ref()))
        .option("--heartbeat", &text(saved.heartbeat_seconds.map(exact_time)));
    saved.to.iter().fold(command, |command, to| command.option("--to", to))
}

/// An empty text leaves its option out.
fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}
