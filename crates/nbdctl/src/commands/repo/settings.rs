//! `nbdctl repo settings`: shows the settings that a cluster has stored, and puts them back.

mod commands;

use nbd_api::UpdateCluster;
use nbd_api::project::UpdateProject;
use nbd_api::repository::AddRepository;
use nbd_api::saved_settings::SavedSettings;
use nbd_api_client::{ListScope, Request};
use nbd_backup::store::Location;
use nbd_backup::{ClusterSettings, Repository};
use nbd_service::stderr;
use serde_json::json;

pub(crate) use self::commands::lines;
use super::{INTERRUPTED, Target, add};
use crate::api::{ApiFlags, requests};
use crate::copying::{self, ProgressDisplay};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::human;
use crate::output::{CommandContext, print_warnings, terminal};

/// Flags of `nbdctl repo settings`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each backup by the cluster stores its settings in the repository. They have no certificate and no
token. A restored job deletes none of the old backups.

With --restore, the cluster keeps the jobs and receivers that it has. Repeat the command after a
failure, or after you have added a further repository.

Examples:
  nbdctl repo settings offsite
  nbdctl repo settings s3://bucket/prod --key-file prod.key --restore")]
pub(super) struct Args {
    #[command(flatten)]
    repository: Target,

    /// Give the settings, and this repository, to the present cluster.
    #[arg(long)]
    restore: bool,

    /// Choose the cluster, if several have used the repository.
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,

    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

pub(super) fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    let (id, all) = copying::run(progress, INTERRUPTED, async {
        let repository = args.repository.open(api_flags).await?;
        Ok::<_, Failure>((repository.id().to_string(), read(&repository).await?))
    })?;
    let own = || context.client.ask(&requests::cluster()).ok()?.id;
    let own = (args.restore && all.len() > 1).then(own).flatten();
    let ClusterSettings { cluster_id, saved, settings, .. } =
        choose(all, args.cluster_id.as_deref(), own.as_deref())?;
    let (name, commands) = (human::name(&settings.cluster), lines(&settings));
    context.out.print(&if context.out.is_json() {
        let cluster = &settings.cluster;
        let all = json!({
            "cluster": cluster, "cluster_id": cluster_id, "saved": saved, "commands": commands,
        });
        format!("{all:#}\n")
    } else {
        let id = human::name(&cluster_id);
        format!("# cluster {name} with the ID {id}, since {saved:.0}\n{}\n", commands.join("\n"))
    })?;
    if !args.restore {
        return Ok(());
    }
    // In a drill, the heartbeats of the copy would hide an outage of the original.
    let question = format!("Restore these settings? Do so only if cluster {name} is lost.");
    terminal::confirm(&question, args.yes)?;
    add_repository(&context, args, &settings, &id)?;
    restore(&context, &settings)?;
    stderr::print_line("restored the settings; invite the clients, and create the tokens again");
    Ok(())
}

/// The sound settings of each cluster.
pub(crate) async fn read(repository: &Repository) -> Result<Vec<ClusterSettings>, Failure> {
    let all = repository.cluster_settings().await?.into_iter();
    let warn = |damage: &_| print_warnings(&[format!("cannot read some settings: {damage}")]);
    Ok(all.filter_map(|it| it.inspect_err(warn).ok()).collect())
}

/// Never guesses, because a drill may have left later settings than the lost cluster.
fn choose(
    mut all: Vec<ClusterSettings>,
    wanted: Option<&str>,
    own: Option<&str>,
) -> Result<ClusterSettings, Failure> {
    all.retain(|it| wanted.map_or_else(|| Some(&*it.cluster_id) != own, |id| id == it.cluster_id));
    if all.len() > 1 {
        let failure = Failure::usage("the repository has the settings of several clusters");
        let note = |failure: Failure, it: &ClusterSettings| {
            let (id, name, saved) = (&it.cluster_id, &it.settings.cluster, it.saved);
            failure.note(format!("{id}: {name}, since {saved:.0}"))
        };
        return Err(all.iter().fold(failure, note).hint("choose one with --cluster-id"));
    }
    let of = if wanted.is_some() { "this" } else { "any" };
    all.pop().ok_or_else(|| {
        Failure::new(NOT_FOUND, format!("the repository has no settings of {of} cluster"))
            .hint("a cluster stores them when it makes a backup by itself")
    })
}

/// Adds the repository under each name that it had, and that is free.
fn add_repository(
    context: &CommandContext,
    args: &Args,
    settings: &SavedSettings,
    id: &str,
) -> Result<(), Failure> {
    let Target { path, flags } = &args.repository;
    let known = context.client.collect(&requests::repositories(), ListScope::Unpaged)?.items;
    let is_free = |name: &str| known.iter().all(|it| it.name != name);
    for saved in settings.repositories.iter().filter(|it| it.id == id && is_free(&it.name)) {
        add::confirm_plain(context, args.yes)?;
        let request = match known.iter().find(|it| it.id == id) {
            Some(present) => {
                let access = context.client.ask(&requests::repository_access(&present.name))?;
                AddRepository {
                    name: saved.name.clone(),
                    location: access.location,
                    key: Some(access.key),
                    variables: access.variables,
                    ca_certificates: access.ca_certificates,
                    replace: false,
                    create: false,
                }
            }
            None => {
                let key = add::key_text(&flags.require_key_path(&Location::from_path(path)?)?)?;
                AddRepository { key: Some(key), ..add::request(&saved.name, &args.repository)? }
            }
        };
        print_warnings(&context.client.ask(&requests::add_repository(&request))?.warnings);
    }
    Ok(())
}

/// One setting that fails keeps no other one away.
fn restore(context: &CommandContext, settings: &SavedSettings) -> Result<(), Failure> {
    let client = &context.client;
    let repositories = client.collect(&requests::repositories(), ListScope::Unpaged)?.items;
    let jobs = client.collect(&requests::jobs(), ListScope::Unpaged)?.items;
    let receivers = client.ask(&requests::receivers())?.items;
    let mut steps = Vec::<(String, Result<Request<()>, Failure>)>::new();
    let defaults = requests::update_cluster(&UpdateCluster::from(settings.defaults));
    steps.push(("the defaults".to_owned(), Ok(defaults.untyped())));
    for (project, saved) in &settings.quotas {
        let limits = UpdateProject { quota: Some(saved.bytes), max_volumes: Some(saved.volumes) };
        let request = requests::update_project(project, &limits).untyped();
        steps.push((format!("project {project}"), Ok(request)));
    }
    for new in
        settings.receivers.iter().filter(|new| receivers.iter().all(|it| it.name != new.name))
    {
        steps.push((format!("receiver {}", new.name), Ok(requests::add_receiver(new).untyped())));
    }
    for new in settings.jobs.iter().filter(|new| jobs.iter().all(|it| it.settings.name != new.name))
    {
        let name = &new.repository;
        // Another repository under that name lacks the backups on which the job would build.
        let is_saved = |id: &str| settings.repositories.iter().any(|it| it.id == id);
        let request = match repositories.iter().any(|it| it.name == *name && is_saved(&it.id)) {
            true => Ok(requests::add_job(new, false).untyped()),
            false => {
                Err(Failure::new(CONFLICT, format!("the cluster lacks the repository {name}"))
                    .hint("add it with its own key and credentials, and repeat this command")
                    .hint("if it is lost, add the job with `nbdctl job add`"))
            }
        };
        steps.push((format!("job {}", new.name), request));
    }
    let names = Vec::from_iter(steps.iter().map(|(name, _)| name.clone()));
    let mut requests = steps.into_iter().map(|(_, request)| request);
    Failure::for_each_name(&names, |_| {
        requests.next().map_or(Ok(()), |request| client.send(&request?).map(drop))
    })
}
