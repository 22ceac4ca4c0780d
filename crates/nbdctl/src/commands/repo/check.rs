//! `nbdctl repo check`.

use nbd_backup::CheckReport;
use nbd_copy::{FailedVolumes, FailureKind, repository};
use serde_json::json;

use super::{ListedVolume, Selection};
use crate::api::ApiFlags;
use crate::copying::{ProgressDisplay, print_json};
use crate::failure::Failure;
use crate::human;

/// Flags of `nbdctl repo check`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
nbdctl verifies the manifests and maps of all backups, and that their packs exist. Only --read-data
finds damage within the data. After damage, the exit code is 1, and the next backup stores the
affected data again.

Examples:
  nbdctl repo check s3://bucket/prod
  nbdctl repo check s3://bucket/prod db --read-data 5%")]
pub(super) struct Args {
    #[command(flatten)]
    selection: Selection,

    /// Also download and verify this share of the packs, such as 5%. Without a value: all.
    #[arg(long, value_name = "PERCENT", value_parser = parse_share)]
    #[arg(num_args = 0..=1, default_missing_value = "100%")]
    read_data: Option<f64>,
}

pub(super) async fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let (repository, volumes) = args.selection.open(api_flags).await?;
    let (mut reports, mut failed) = (Vec::new(), FailedVolumes::default());
    let share = args.read_data.unwrap_or(0.0);
    let mut has_read_chunks = share > 0.0;
    for ListedVolume { id, name, .. } in &volumes {
        progress.set_subject(name);
        let checked = repository::check(&repository, *id, share, progress).await;
        let checked = checked.and_then(|report| {
            has_read_chunks |= report.read_bytes > 0;
            reports.push(json!({
                "volume": name,
                "backups": report.backups,
                "packs": report.packs,
                "read_packs": report.read_packs,
                "damage": report.damage,
                "broken": report.broken,
            }));
            judge(&human::name(name), &report, progress)
        });
        checked.or_else(|failure| failed.add(name, failure, progress))?;
    }
    let printed = print_json(api_flags, progress, &reports.into());
    failed.check("the repository did not pass the check")?;
    progress.info(match has_read_chunks {
        true => "found no damage",
        false => "found no damage, but read no chunk of data; --read-data does that",
    });
    printed
}

/// Prints what was checked, and fails after damage.
fn judge(
    name: &str,
    report: &CheckReport,
    progress: &ProgressDisplay,
) -> Result<(), nbd_copy::Failure> {
    for warning in &report.warnings {
        progress.warn(&format!("warning: {name}: {warning}"));
    }
    let backups = human::counted(report.backups as u64, "backup");
    let (read, packs) = (report.read_packs, human::counted(report.packs, "pack"));
    progress.info(&format!("{name}: checked {backups}, and read {read} of {packs}"));
    if report.damage.is_empty() {
        return Ok(());
    }
    let objects = human::counted(report.damage.len() as u64, "damaged object");
    let broken = report.broken.iter().map(|id| format!("backup {id} needs a damaged object"));
    let notes = report.damage.iter().map(ToString::to_string).chain(broken);
    Err(notes
        .fold(
            nbd_copy::Failure::new(FailureKind::Other, format!("found {objects}")),
            nbd_copy::Failure::note,
        )
        .hint("make a new backup now; `nbdctl restore REPO --at ID --check` tests an old one"))
}

/// The sign is required, because 1 could also mean all.
fn parse_share(text: &str) -> Result<f64, &'static str> {
    let percent = text.strip_suffix('%').and_then(|number| number.trim().parse::<f64>().ok());
    let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
    percent.map(|percent| percent / 100.0).ok_or("expected 0% to 100%, such as 5%")
}
