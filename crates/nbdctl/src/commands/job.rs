//! `nbdctl job`: the backups that the cluster makes by itself.

mod set;

use std::time::Duration;

use clap::{ArgGroup, Subcommand};
use nbd_api::job::{Job, JobRun, JobSettings, exact_time};
use nbd_api::{FillKind, Labels};
use nbd_api_client::Request;
use nbd_service::{HumanDuration, stderr};

use crate::api::{ApiFlags, ListScope, requests};
use crate::commands::operation;
use crate::commands::shard::optional;
use crate::copying::parse_keep_deleted;
use crate::failure::Failure;
use crate::labels::{self, Label};
use crate::output::{Cell, Column, CommandContext, Output, Style, print_warnings};
use crate::{human, shell};

pub(crate) const HELP: &str = "\
Examples:
  nbdctl repo add offsite s3://bucket/prod --key-file prod.key
  nbdctl job add nightly --repo offsite --at 02:00 --keep 'daily:14 weekly:8'
  nbdctl job add gold --repo offsite --every 1h --label tier=gold
  nbdctl job run nightly --wait
  nbdctl job list
  nbdctl job show nightly
  nbdctl job set nightly --at 03:00
  nbdctl job set gold --unset label
  nbdctl job rm gold

A control API runs the job. If it fails, another one continues.";

/// Flags of `nbdctl job`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Let the cluster back up volumes on a schedule.
    #[command(after_help = HELP, alias = "create")]
    Add(Box<AddArgs>),
    /// List the jobs, with their last result and their next run.
    #[command(after_help = HELP, alias = "ls")]
    List,
    /// Show all settings of a job.
    #[command(after_help = HELP, aliases = ["inspect", "info", "describe"])]
    Show {
        /// A name from `nbdctl job list`.
        job: String,
    },
    /// Change some settings of a job. The others stay.
    #[command(after_help = HELP, alias = "update")]
    Set(Box<set::Args>),
    /// Run a job now.
    #[command(after_help = HELP, alias = "start")]
    Run {
        /// A name from `nbdctl job list`.
        job: String,
        /// Show the progress until the run ends. If it fails, the exit code is 1.
        #[arg(long)]
        wait: bool,
    },
    /// Remove a job. Its backups stay.
    #[command(after_help = HELP, aliases = ["remove", "delete"])]
    Rm {
        /// A name from `nbdctl job list`.
        job: String,
    },
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("schedule").required(true).args(["at", "every"])))]
struct AddArgs {
    /// The name of the job.
    job: String,
    /// The repository, by the name that you gave to `nbdctl repo add`.
    #[arg(long, alias = "repository")]
    repo: String,
    /// Run each day at this time.
    #[arg(long, value_name = "HH:MM")]
    at: Option<String>,
    /// The time zone of --at and of the periods of --keep, such as Europe/Berlin. Default: UTC.
    #[arg(long, alias = "timezone", value_name = "ZONE", conflicts_with = "every")]
    time_zone: Option<String>,
    /// Run at this interval, such as 1h.
    #[arg(long, value_name = "TIME")]
    every: Option<HumanDuration>,
    /// Back up only the volumes with this label. Repeat the option to require several labels.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE")]
    #[arg(visible_alias = "selector")]
    labels: Vec<Label>,
    /// Back up all volumes of the job as of one instant. They can be at most 64.
    #[arg(long)]
    together: bool,
    /// Delete this job's backups that no rule keeps: last:N, hourly:N, daily:N, weekly:N, monthly:N
    /// and yearly:N. Default: keep all.
    #[arg(long, value_name = "SCHEDULE")]
    keep: Option<String>,
    /// Delete this job's backups of a volume this long after its deletion, such as 90d.
    /// Default: never.
    #[arg(long, value_name = "TIME", value_parser = parse_keep_deleted)]
    keep_deleted: Option<HumanDuration>,
    /// Read at most this many bytes a second from the volumes, such as 50MiB.
    #[arg(long, value_name = "RATE", value_parser = nbd_api_client::parse_bandwidth)]
    limit_rate: Option<u64>,
    /// If the job exists, replace all its settings with these. Its backups follow the new rules.
    #[arg(long)]
    replace: bool,
}

impl AddArgs {
    fn settings(self) -> Result<JobSettings, Failure> {
        Ok(JobSettings {
            name: self.job,
            repository: self.repo,
            at: self.at,
            time_zone: self.time_zone,
            every_seconds: self.every.map(|time| time.get().as_secs()),
            keep: self.keep,
            keep_deleted_seconds: self.keep_deleted.map(|time| time.get().as_secs()),
            labels: selector(self.labels)?,
            limit_rate: self.limit_rate,
            together: self.together,
        })
    }
}

/// The labels that a volume must all have.
pub(super) fn selector(given: Vec<Label>) -> Result<Labels, Failure> {
    let mut labels = Labels::new();
    for Label { key, value } in given {
        if *labels.entry(key.clone()).or_insert_with(|| value.clone()) != value {
            let message = format!("--label {} has two values", human::name(&key));
            return Err(Failure::usage(message).hint("no volume has both; give one at a time"));
        }
    }
    Ok(labels)
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    match args.command {
        Command::Add(args) => add(context, *args),
        Command::List => list(context),
        Command::Show { job } => show(context, &requests::job(&job)),
        Command::Set(args) => show(context, &args.request()?),
        Command::Run { job, wait } => {
            let started = context.client.send(&requests::run_job(&job))?;
            // The run is requested, so a failed search must not fail the command.
            print_warnings(&skip_warnings(&context, &job).unwrap_or_default());
            operation::report_started(&mut context, &started, wait)
        }
        Command::Rm { job } => {
            context.client.send(&requests::remove_job(&job))?;
            let name = human::name(&job);
            context.out.print_message(&format!("job {name} removed; its backups stay"))
        }
    }
}

/// Names the unfinished volumes that a run skips. A group skips none, but fails.
fn skip_warnings(context: &CommandContext, name: &str) -> Result<Vec<String>, Failure> {
    let jobs = context.client.collect(&requests::jobs(), ListScope::Unpaged)?.items;
    let job = jobs.iter().map(|job| &job.settings).find(|it| it.name == name && !it.together);
    let Some(job) = job else { return Ok(Vec::new()) };
    let list =
        job.labels.iter().fold(requests::volumes(), |list, (key, value)| list.labelled(key, value));
    let mut volumes = context.client.collect(&list, ListScope::All)?.items;
    volumes.retain(|it| it.fill.as_ref().is_some_and(|fill| fill.kind != FillKind::Standby));
    let reason = "is skipped while its import, copy or restore is unfinished";
    Ok(volumes.iter().map(|it| format!("{} {reason}", human::name(&it.name))).collect())
}

fn add(mut context: CommandContext, args: AddArgs) -> Result<(), Failure> {
    let (replace, settings) = (args.replace, args.settings()?);
    let before = replace.then(|| context.client.ask(&requests::job(&settings.name)).ok()).flatten();
    let reply = context.client.send(&requests::add_job(&settings, replace))?;
    if let Some(before) = before.filter(|before| before.settings != settings) {
        let line = before.settings.command().line(None);
        stderr::print_line(&format!("note: all settings were replaced; the job was: {line}"));
    }
    context.out.print_response(&reply, |_, job: &Job| {
        let name = &job.settings.name;
        let covers = |count| format!(" covers {}, and", human::counted(count, "volume"));
        format!(
            "job {}{} runs next at {:.0}\nTo run it now: {} --wait\n",
            human::name(name),
            job.volumes.map(covers).unwrap_or_default(),
            job.next_run,
            shell::nbdctl("job run", &[name]),
        )
    })?;
    print_warnings(&reply.value()?.warnings);
    Ok(())
}

fn show(mut context: CommandContext, request: &Request<Job>) -> Result<(), Failure> {
    let reply = context.client.send(request)?;
    context.out.print_response(&reply, details)?;
    print_warnings(&reply.value()?.warnings);
    Ok(())
}

fn details(out: &Output, job: &Job) -> String {
    let Job { settings, last_run, .. } = job;
    let text = |value: Option<String>, default| {
        vec![human::visible(value.as_deref().unwrap_or(default)).into()]
    };
    let rate = settings.limit_rate.map(|rate| format!("{}/s", human::amount(rate)));
    let last = last_run.as_ref().map(|JobRun { ended, succeeded, error, .. }| match error {
        Some(error) => format!("{ended:.0}, failed: {error}"),
        None => format!("{ended:.0}, backed up {}", human::counted(*succeeded, "volume")),
    });
    out.details(&[
        ("Job", vec![human::name(&settings.name).into()]),
        ("Repository", vec![human::name(&settings.repository).into()]),
        ("Schedule", text(schedule(settings), "none")),
        ("Labels", vec![labels::summary(&settings.labels).into()]),
        ("Volumes", Vec::from_iter(job.volumes.map(Cell::number))),
        ("Together", vec![if settings.together { "yes" } else { "no" }.into()]),
        ("Keep", text(settings.keep.clone(), "all")),
        ("Keep deleted", text(settings.keep_deleted_seconds.map(exact_time), "forever")),
        ("Rate limit", text(rate, "none")),
        ("Last run", text(last, "never")),
        ("Next run", vec![format!("{:.0}", job.next_run).into()]),
        ("Operation", Vec::from_iter(job.operation.as_deref().map(|it| human::name(it).into()))),
    ])
}

fn list(mut context: CommandContext) -> Result<(), Failure> {
    let mut columns = Vec::from(["NAME", "REPO", "SCHEDULE"].map(Column::left));
    columns.push(Column::right("VOLUMES"));
    columns
        .extend(["LAST-RUN", "RESULT", "NEXT-RUN", "RUNNER", "LABELS", "KEEP"].map(Column::left));
    columns.push(Column::left("TOGETHER"));
    context.list_with_warnings(&requests::jobs(), columns, row, |job| job.warnings.clone())
}

fn row(_: &Output, job: &Job) -> Vec<Cell> {
    let Job { settings, last_run, .. } = job;
    vec![
        human::name(&settings.name).into(),
        human::name(&settings.repository).into(),
        optional(schedule(settings).as_deref()),
        job.volumes.map_or_else(Cell::none, Cell::number),
        last_run.as_ref().map_or_else(|| "never".into(), |run| format!("{:.0}", run.ended).into()),
        last_run.as_ref().map_or_else(Cell::none, result),
        if job.operation.is_some() { "now".into() } else { format!("{:.0}", job.next_run).into() },
        optional(job.runner.as_deref()),
        labels::cell(&settings.labels),
        human::visible(settings.keep.as_deref().unwrap_or("all")).into(),
        Cell::from(if settings.together { "yes" } else { "no" }),
    ]
}

fn schedule(settings: &JobSettings) -> Option<String> {
    let zone = settings.time_zone.as_deref().unwrap_or("UTC");
    let every = |seconds| format!("every {}", HumanDuration::new(Duration::from_secs(seconds)));
    let daily = settings.at.as_ref().map(|at| format!("{at} {zone}"));
    daily.or_else(|| settings.every_seconds.map(every))
}

fn result(run: &JobRun) -> Cell {
    match run.error {
        None => Cell::new("ok", Style::Good),
        Some(_) => Cell::new("failed", Style::Bad),
    }
}
