//! `nbdctl volume manifest`: finds out which claim of Kubernetes fits a volume.

mod objects;

use nbd_api::kubernetes::{
    ACCESS_MODES_LABEL, CLAIM_LABEL, CLASS_LABEL, FILE_SYSTEM_LABEL, KEY_IN_SECRET,
    MOUNT_OPTIONS_LABEL, NAMESPACE_LABEL, NO_FILE_SYSTEM, SIZE_LABEL, TOPOLOGY_LABEL,
};
use nbd_api::{
    DELETED_LABEL, ENCRYPTION_LABEL, FillKind, Labels, UpdateVolume, Volume, VolumeDetails,
};
use serde_json::json;

use crate::api::requests;
use crate::failure::{CONFLICT, Failure, NOT_ALLOWED, NOT_FOUND};
use crate::human;
use crate::output::{CommandContext, print_warnings};

pub(super) const HELP: &str = "\
Examples:
  nbdctl volume manifest kubernetes/pvc-1234 | kubectl apply -f -
  nbdctl volume manifest kubernetes/copy --claim db2 --save | kubectl apply -f -

The defaults come from the labels that the CSI driver has given the volume, or the parent of a
clone. A copy or a clone needs --claim. The claim must not exist yet.";

const MANY_WRITERS: &str = "ReadWriteMany";
const ACCESS_MODES: [&str; 4] = ["ReadWriteOnce", "ReadWriteOncePod", "ReadOnlyMany", MANY_WRITERS];
const FILE_SYSTEMS: [&str; 3] = ["ext4", "xfs", NO_FILE_SYSTEM];

/// The labels of a parent that also describe its clone.
const INHERITED: [&str; 8] = [
    ENCRYPTION_LABEL,
    NAMESPACE_LABEL,
    CLASS_LABEL,
    ACCESS_MODES_LABEL,
    FILE_SYSTEM_LABEL,
    MOUNT_OPTIONS_LABEL,
    TOPOLOGY_LABEL,
    SIZE_LABEL,
];

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name of the volume.
    name: String,
    /// The namespace of the claim.
    #[arg(long, short, value_name = "NAME", value_parser = namespace)]
    namespace: Option<String>,
    /// The name of the claim.
    #[arg(long, value_name = "NAME", value_parser = object_name)]
    claim: Option<String>,
    /// The storage class. Without a label, the default is cinderblock.
    #[arg(long, value_name = "NAME", value_parser = object_name)]
    class: Option<String>,
    /// The file system on the volume. With none, pods get a raw device.
    #[arg(long, value_name = "TYPE", value_parser = FILE_SYSTEMS)]
    file_system: Option<String>,
    /// The access mode. Without a label, the default is ReadWriteOnce.
    #[arg(long, value_name = "MODE", value_parser = ACCESS_MODES)]
    access_mode: Option<String>,
    /// Whether the driver runs with --topology, because only some machines have it.
    #[arg(long, value_name = "BOOL", value_parser = ["true", "false"])]
    topology: Option<String>,
    /// The Secret with the key of an encrypted volume.
    #[arg(long, value_name = "NAME", value_parser = object_name)]
    secret: Option<String>,
    /// The namespace of the Secret, if it is not that of the claim.
    #[arg(long, value_name = "NAME", value_parser = namespace, requires = "secret")]
    secret_namespace: Option<String>,
    /// What happens to the volume when the claim is deleted.
    #[arg(long, default_value = "Retain", value_name = "POLICY")]
    #[arg(value_parser = ["Retain", "Delete"])]
    reclaim_policy: String,
    /// The name of the CSI driver.
    #[arg(long, default_value = "cinderblock.csi", value_name = "NAME")]
    #[arg(value_parser = object_name)]
    driver_name: String,
    /// Also describe the claim in the volume's labels, so that a later restore can select it.
    #[arg(long)]
    save: bool,
}

/// A claim that Kubernetes and the driver accept.
struct Claim<'a> {
    namespace: String,
    name: String,
    class: String,
    access_modes: Vec<&'a str>,
    /// `None` for a raw device.
    file_system: Option<&'a str>,
    labels: &'a Labels,
}

pub(super) fn run(mut context: CommandContext, args: &Args) -> Result<(), Failure> {
    let found = context.client.ask(&requests::volume_details(&args.name))?;
    check_usable(&found.volume)?;
    let labels = gather(&context, &found, args)?;
    let claim = Claim::parse(&labels, args.secret.is_some())?;
    let is_new = |label: &str| labels.get(label) != found.volume.labels.get(label);
    if is_new(NAMESPACE_LABEL) || is_new(CLAIM_LABEL) {
        check_new_claim(&found, args.save)?;
    }
    if args.save {
        let changed = labels.iter().filter(|(label, _)| is_new(label));
        let labels = changed.map(|(label, value)| (label.clone(), Some(value.clone()))).collect();
        let update = UpdateVolume { labels, ..UpdateVolume::default() };
        context.client.send(&requests::update_volume(&args.name, &update))?;
    }
    let items = objects::build(&found.volume, &claim, args);
    let text = match context.out.is_json() {
        true => format!("{}\n", json!({"apiVersion": "v1", "kind": "List", "items": items})),
        false => items.map(|item| format!("---{}\n", objects::yaml(&item, ""))).concat(),
    };
    context.out.print(&text)
}

/// Refuses a volume that the driver could not mount or grow, or that it would empty.
fn check_usable(volume: &Volume) -> Result<(), Failure> {
    let unlabel = format!("`nbdctl volume label VOLUME --unlabel {DELETED_LABEL}` corrects that");
    let (state, hint) = match &volume.fill {
        Some(fill) if fill.kind == FillKind::Standby => {
            ("is a standby", "run `nbdctl volume promote` first")
        }
        Some(_) => ("is unfinished", "wait for the end of its restore, import or copy"),
        None if volume.is_emptied_claim() => {
            ("was emptied after the deletion of its claim", "clone one of its snapshots")
        }
        None if volume.is_deleted_claim() => {
            ("belongs to a deleted claim", "run `nbdctl volume undelete` first")
        }
        None if volume.labels.contains_key(DELETED_LABEL) => {
            ("still looks deleted to the CSI driver", unlabel.as_str())
        }
        None => return Ok(()),
    };
    Err(Failure::new(CONFLICT, format!("{} {state}", human::name(&volume.name))).hint(hint))
}

/// Flags override the labels of the volume, and these override those of its parent.
fn gather(context: &CommandContext, found: &VolumeDetails, args: &Args) -> Result<Labels, Failure> {
    let mut labels = Labels::new();
    let parent = found.parent.as_ref().and_then(|parent| parent.volume.as_deref());
    if let Some(parent) = parent.filter(|_| !found.volume.labels.contains_key(CLAIM_LABEL)) {
        match context.client.ask(&requests::volume_details(parent)) {
            Ok(parent) => labels = parent.volume.labels,
            // The parent may belong to another project.
            Err(failure) if [NOT_FOUND, NOT_ALLOWED].contains(&failure.code()) => {}
            Err(failure) => return Err(failure),
        }
        labels.retain(|label, _| INHERITED.contains(&label.as_str()));
    }
    labels.extend(found.volume.labels.clone());
    for (label, flag) in [
        (NAMESPACE_LABEL, &args.namespace),
        (CLAIM_LABEL, &args.claim),
        (CLASS_LABEL, &args.class),
        (FILE_SYSTEM_LABEL, &args.file_system),
        (ACCESS_MODES_LABEL, &args.access_mode),
        (TOPOLOGY_LABEL, &args.topology),
    ] {
        labels.extend(flag.clone().map(|value| (label.to_owned(), value)));
    }
    if args.secret.is_some() {
        labels.entry(ENCRYPTION_LABEL.to_owned()).or_insert_with(|| KEY_IN_SECRET.to_owned());
    }
    Ok(labels)
}

/// If two claims had one volume, the deletion of either could delete the data of both.
fn check_new_claim(found: &VolumeDetails, is_saved: bool) -> Result<(), Failure> {
    if let Some(old) = found.volume.labels.get(CLAIM_LABEL) {
        let (volume, old) = (human::name(&found.volume.name), human::name(old));
        return Err(Failure::new(CONFLICT, format!("{volume} belongs to the claim {old}"))
            .hint("`nbdctl volume clone` makes a volume for a second claim")
            .hint(format!(
                "if that claim is gone, run `nbdctl volume label VOLUME --unlabel {CLAIM_LABEL}`"
            )));
    }
    if !is_saved {
        print_warnings(&["without --save, `restore --label` will not find this claim".to_owned()]);
    }
    Ok(())
}

impl<'a> Claim<'a> {
    fn parse(labels: &'a Labels, has_secret: bool) -> Result<Self, Failure> {
        let text =
            |label: &str, default: &'a str| labels.get(label).map_or(default, String::as_str);
        let name = text(CLAIM_LABEL, "").to_owned();
        let space = text(NAMESPACE_LABEL, "").to_owned();
        let class = text(CLASS_LABEL, "cinderblock").to_owned();
        let file_system = text(FILE_SYSTEM_LABEL, "");
        let access_modes = Vec::from_iter(text(ACCESS_MODES_LABEL, "ReadWriteOnce").split(' '));
        let checks = [
            ("--claim", object_name(&name).is_ok()),
            ("--namespace", namespace(&space).is_ok()),
            ("--class", object_name(&class).is_ok()),
            ("--file-system", FILE_SYSTEMS.contains(&file_system)),
            ("--access-mode", access_modes.iter().all(|mode| ACCESS_MODES.contains(mode))),
            ("--secret for its encryption", has_secret || !labels.contains_key(ENCRYPTION_LABEL)),
        ];
        let missing = checks.into_iter().filter_map(|(flag, is_valid)| (!is_valid).then_some(flag));
        let flags = Vec::from_iter(missing).join(", ");
        if !flags.is_empty() {
            let message = format!("the volume's labels are not enough for a claim: add {flags}");
            return Err(Failure::usage(message));
        }
        let file_system = (file_system != NO_FILE_SYSTEM).then_some(file_system);
        if file_system.is_some() && access_modes.contains(&MANY_WRITERS) {
            return Err(Failure::usage("ReadWriteMany needs a raw device: add --file-system none"));
        }
        Ok(Self { namespace: space, name, class, access_modes, file_system, labels })
    }
}

fn namespace(text: &str) -> Result<String, &'static str> {
    let name = object_name(text).ok().filter(|name| name.len() <= 63 && !name.contains('.'));
    name.ok_or("expected 1 to 63 lowercase letters, digits and inner hyphens")
}

fn object_name(text: &str) -> Result<String, &'static str> {
    let is_word = |word: &str| {
        !word.is_empty()
            && word.trim_matches('-') == word
            && word.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
    };
    let name = (text.len() <= 253 && text.split('.').all(is_word)).then(|| text.to_owned());
    name.ok_or("expected 1 to 253 lowercase letters, digits, inner hyphens and dots")
}
