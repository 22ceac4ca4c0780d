//! Writes a PersistentVolume and its claim.

use nbd_api::Volume;
use nbd_api::kubernetes::{
    Handle, MIGRATABLE, MOUNT_OPTIONS_LABEL, TOPOLOGY_LABEL, requested_size,
};
use nbd_mount::HEADER_BYTES;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_128;

use super::{Args, Claim, MANY_WRITERS};

/// Each object names the other, so neither can bind to a third one.
pub(super) fn build(volume: &Volume, claim: &Claim<'_>, args: &Args) -> [Value; 2] {
    // The volume's first PersistentVolume may still exist, and a released one never binds again.
    let identity = json!([volume.name, volume.id, claim.namespace, claim.name]).to_string();
    let name = format!("cinderblock-{:032x}", xxh3_128(identity.as_bytes()));
    let reference = json!({"namespace": claim.namespace, "name": claim.name});
    let mode = if claim.file_system.is_some() { "Filesystem" } else { "Block" };
    let handle = Handle { volume: &volume.name, is_encrypted: args.secret.is_some() };
    let size = volume.size.saturating_sub(if handle.is_encrypted { HEADER_BYTES } else { 0 });
    let mut spec = json!({
        "accessModes": claim.access_modes,
        "capacity": {"storage": quantity(size)},
        "claimRef": reference,
        "csi": {"driver": args.driver_name, "volumeHandle": handle.to_string()},
        "persistentVolumeReclaimPolicy": args.reclaim_policy,
        "storageClassName": claim.class,
        "volumeMode": mode,
    });
    if let Some(file_system) = claim.file_system {
        spec["csi"]["fsType"] = file_system.into();
        if let Some(options) = claim.labels.get(MOUNT_OPTIONS_LABEL) {
            spec["mountOptions"] = options.split_whitespace().collect();
        }
    }
    if let Some(secret) = &args.secret {
        let namespace = args.secret_namespace.as_ref().unwrap_or(&claim.namespace);
        for field in ["nodeStageSecretRef", "nodePublishSecretRef"] {
            spec["csi"][field] = json!({"name": secret, "namespace": namespace});
        }
    }
    if claim.access_modes.contains(&MANY_WRITERS) {
        spec["csi"]["volumeAttributes"] = json!({MIGRATABLE: "true"});
    }
    if claim.labels.get(TOPOLOGY_LABEL).is_some_and(|value| value == "true") {
        let key = format!("{}/node", args.driver_name);
        let term =
            json!({"matchExpressions": [{"key": key, "operator": "In", "values": ["true"]}]});
        spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
    }
    // The user's own manifest of the claim could not lower a rounded size again.
    let requested = requested_size(claim.labels, volume.size).unwrap_or(size).min(size);
    let claim_spec = json!({
        "accessModes": claim.access_modes,
        "resources": {"requests": {"storage": quantity(requested)}},
        "storageClassName": claim.class,
        "volumeMode": mode,
        "volumeName": name,
    });
    // The provisioner deletes only the volumes that this annotation assigns to it.
    let annotations = json!({"pv.kubernetes.io/provisioned-by": args.driver_name});
    [
        object("PersistentVolume", json!({"name": name, "annotations": annotations}), spec),
        object("PersistentVolumeClaim", reference, claim_spec),
    ]
}

fn object(kind: &str, metadata: Value, spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec})
}

fn quantity(bytes: u64) -> String {
    match bytes.trailing_zeros() {
        30.. => format!("{}Gi", bytes >> 30),
        20..30 => format!("{}Mi", bytes >> 20),
        _ => bytes.to_string(),
    }
}

/// The text that follows the key of `value`. Keys must be plain words.
pub(super) fn yaml(value: &Value, indent: &str) -> String {
    if let Value::Object(fields) = value {
        let deeper = format!("{indent}  ");
        let lines = fields.iter().map(|(key, it)| format!("\n{indent}{key}:{}", yaml(it, &deeper)));
        return Vec::from_iter(lines).concat();
    }
    // YAML forbids or folds some characters that JSON leaves as they are.
    let escape =
        |c: char| if c <= '~' { c.to_string() } else { format!("\\U{:08x}", u32::from(c)) };
    format!(" {value}").chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_stays_text_in_yaml() {
        let text = yaml(&json!({"a": {"b": "x\"\n---\u{85}"}, "c": ["no"]}), "");
        let lines = ["", "a:", r#"  b: "x\"\n---\U00000085""#, r#"c: ["no"]"#];
        assert_eq!(text, lines.join("\n"));
    }
}
