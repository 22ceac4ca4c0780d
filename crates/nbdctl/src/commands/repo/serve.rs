//! `nbdctl repo serve`.

use std::net::SocketAddr;

use anyhow::Context as _;
use nbd_backup::Leases;
use nbd_backup::serve::{Exports, serve};
use nbd_service::shutdown::StopSignals;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::Selection;
use crate::api::ApiFlags;
use crate::copying::ProgressDisplay;
use crate::failure::{FAILED, Failure, NOT_FOUND};
use crate::human;
use crate::output::{Column, CommandContext, Output};

const HELP: &str = "\
Each backup is the export VOLUME@TIME or VOLUME@ID, and the newest is also VOLUME. Start the command
again to serve later backups. Ctrl-C stops it.

Examples:
  nbdctl repo serve s3://bucket/prod db
  nbd-client 127.0.0.1 10900 /dev/nbd0 -name db -readonly
  mount -o ro,norecovery /dev/nbd0 /mnt";

/// Flags of `nbdctl repo serve`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(super) struct Args {
    #[command(flatten)]
    selection: Selection,

    /// The address for NBD clients. Anybody who reaches it can read the backups.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:10900")]
    listen: SocketAddr,
}

/// Unlike a copy, the server shows no bar, and a signal is its normal end.
pub(super) fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    let runtime = tokio::runtime::Runtime::new().context("start threads")?;
    let result = runtime.block_on(async {
        let mut signals = StopSignals::install().context("watch for signals")?;
        let leases = Leases::default();
        let result = tokio::select! {
            result = listen(args, api_flags, &leases, &mut out, progress) => result,
            _ = signals.next() => Ok(()),
        };
        leases.end().await;
        result
    });
    // A read from a lost network share may never return.
    runtime.shutdown_background();
    result
}

async fn listen(
    args: &Args,
    api_flags: &ApiFlags,
    leases: &Leases,
    out: &mut Output,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let exports = find_exports(&args.selection, api_flags).await?.with_leases(leases.clone());
    let listener = TcpListener::bind(args.listen).await.map_err(|error| {
        Failure::new(FAILED, format!("cannot listen on {}: {error}", args.listen))
            .hint("choose another address with --listen")
    })?;
    let address = listener.local_addr().context("read the address of the server")?;
    if !address.ip().is_loopback() {
        warn(&format!("anybody who reaches {address} can read the backups without the key"));
    }
    print(out, address, &exports)?;
    progress.info(&format!("serving nbd://{address}/EXPORT read-only; Ctrl-C stops"));
    match serve(listener, exports, warn).await {}
}

async fn find_exports(selection: &Selection, api_flags: &ApiFlags) -> Result<Exports, Failure> {
    let (repository, volumes) = selection.open(api_flags).await?;
    let (mut exports, mut code) = (Exports::new(repository), NOT_FOUND);
    for volume in volumes {
        for damage in &volume.listing.damaged {
            warn(&format!("a backup of {} is not served: {damage}", human::name(&volume.name)));
            code = FAILED;
        }
        exports.add(volume.id, volume.listing).await?;
    }
    if exports.iter().next().is_none() {
        return Err(Failure::new(code, "there is no backup to serve"));
    }
    Ok(exports)
}

fn print(out: &mut Output, address: SocketAddr, exports: &Exports) -> Result<(), Failure> {
    if out.is_json() {
        let exports = exports.iter().map(
            |(name, backup)| json!({"name": name, "id": backup.id, "size": backup.snapshot.size}),
        );
        // One line, so that a script can read it while the server runs.
        let line = json!({"address": address, "exports": exports.collect::<Value>()});
        return out.print(&format!("{line}\n"));
    }
    let rows = exports.iter().map(|(name, backup)| {
        let age = human::age(out.now, backup.snapshot.created);
        vec![human::name(name).into(), age.into(), human::amount(backup.snapshot.size).into()]
    });
    let rows = rows.collect();
    out.print_rows(vec![Column::left("EXPORT"), Column::right("AGE"), Column::right("SIZE")], rows)
}

fn warn(text: &str) {
    ProgressDisplay::new(true).warn(&format!("warning: {text}"));
}
