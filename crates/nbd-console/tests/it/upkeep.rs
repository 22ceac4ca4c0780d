//! Renders the pages about backups, notifications and quotas.

use nbd_console::upkeep_pages::*;
use nbd_console::{Action, FormPage, FormValues, Frame, link};
use serde_json::{from_value, json};

use crate::pages::{check, form, frame, list, operation, volume};

const TIME: &str = "2026-01-31T02:00:00Z";

fn backups(frame: &Frame, text: &str) -> BackupsPage {
    let repositories = json!([{"name": text, "location": text, "id": text, "reached_by": [text],
        "warnings": [text]}]);
    let run = json!({"started": TIME, "ended": TIME, "succeeded": 1, "failed": 1,
        "uploaded_bytes": 1, "error": text});
    let jobs = json!([{"name": text, "repository": text, "at": text, "time_zone": text,
        "keep": text, "labels": {"team": text}, "next_run": TIME, "last_run": run,
        "operation": text, "warnings": [text]}]);
    let mut restore = operation(text);
    restore["kind"] = json!("restore");
    let owned = || text.to_owned();
    let newest = Some((TIME.parse().unwrap(), owned()));
    let rows = vec![LastBackup { name: owned(), volume: None, newest }];
    BackupsPage {
        frame: frame.clone(),
        repositories: from_value(repositories).unwrap(),
        jobs: from_value(jobs).unwrap(),
        operations: vec![from_value(restore).unwrap()],
        after: owned(),
        list: LastBackups {
            rows,
            next: Some(owned()),
            failures: vec![owned()],
            lacks_shards: false,
        },
    }
}

/// Each page, with `text` in all places for free text. The last one is not for projects.
pub(crate) fn pages(frame: &Frame, text: &str) -> [String; 5] {
    let backup = json!({"id": text, "volume": text, "taken": TIME, "size": 1, "group": text});
    let receivers = json!({"paused_until": TIME, "items": [{"name": text, "server": text,
        "format": "mail", "to": [text], "last_delivery": {"time": TIME, "error": text}}]});
    let project = json!({"name": text, "quota": 2, "provisioned": 1, "volumes": 1, "used": 1});
    let owned = || text.to_owned();
    let pages: [&dyn ToString; 5] = [
        &backups(frame, text),
        &VolumeBackupsPage {
            frame: frame.clone(),
            name: owned(),
            backups: vec![(owned(), from_value(backup).unwrap())],
            failures: vec![owned()],
            is_first: false,
            next: Some(owned()),
        },
        &OperationPage {
            frame: frame.clone(),
            operation: from_value(operation(text)).unwrap(),
            volume: owned(),
        },
        &ProjectsPage {
            frame: frame.clone(),
            projects: from_value(list(json!([project]))).unwrap(),
        },
        &NotificationsPage { frame: frame.clone(), receivers: from_value(receivers).unwrap() },
    ];
    pages.map(ToString::to_string)
}

#[test]
fn a_project_is_offered_only_what_it_may_do() {
    let html = pages(&Frame { has_project: true, ..frame(true) }, "x")[..4].concat();
    let offered = Vec::from_iter(Action::PATHS.into_iter().filter(|path| html.contains(path)));
    let allowed = ["operations/cancel", "backups/restore", "backups/overwrite"];
    assert_eq!(offered, allowed.map(|path| format!("/console/{path}")));
    assert!(offered.into_iter().all(link::is_for_projects) && !html.contains(link::NOTIFICATIONS));
}

#[test]
fn a_backup_shows_its_group() {
    check(&pages(&frame(true), "g7")[1], &["\"Group\"><code>g7<"], &[]);
}

#[test]
fn never_needs_all_repositories_and_a_label_counts_only_without_them() {
    let mut labelled = volume("db");
    labelled["labels"][nbd_api::CopyKind::Backup.time_label()] = json!(TIME);
    let mut page = backups(&frame(true), "x");
    page.list.rows = vec![LastBackup {
        name: "db".to_owned(),
        volume: from_value(labelled).unwrap(),
        newest: None,
    }];
    let says = |page: &BackupsPage| {
        [">unknown<", ">never<", "according to its label"].map(|it| page.to_string().contains(it))
    };
    assert_eq!(says(&page), [true, false, false]);
    page.list.failures.clear();
    assert_eq!(says(&page), [false, true, false]);
    page.repositories.clear();
    assert_eq!(says(&page), [false, false, true]);
}

#[test]
fn no_form_shows_a_secret_again() {
    let values = FormValues::parse(|field| match field {
        "key_file" | "variables" | "ca_certificates" | "url" => Some("sesame"),
        "location" => Some("s3://me:sesame@bucket"),
        _ => None,
    });
    assert!(!format!("{values:?}").contains("sesame"));
    let render = |path| FormPage { values: values.clone(), ..form(path, "x") }.to_string();
    assert_eq!(Action::PATHS.map(render).concat().matches("data-secret></textarea>").count(), 4);
}
