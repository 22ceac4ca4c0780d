//! TLS directories as Kubernetes Secrets.

use std::fmt::Write as _;

use nbd_ca::Authority;

use crate::failure::Failure;

/// One Secret for each process that is not revoked. Its name is `cinderblock-tls-NAME`, and its
/// keys are the files of the TLS directory.
pub(super) fn secrets(ca: &Authority) -> Result<String, Failure> {
    let mut yaml = String::new();
    for certificate in super::newest(ca)? {
        if certificate.role.is_process() && certificate.revoked_at.is_none() {
            yaml += &secret(&certificate.name, &ca.read_directory(&certificate.name)?);
        }
    }
    Ok(yaml)
}

fn secret(name: &str, files: &[(&str, String)]) -> String {
    // Kubernetes allows neither capitals nor underscores in names.
    let name = name.to_ascii_lowercase().replace('_', "-");
    let mut yaml = format!(
        "\
---
apiVersion: v1
kind: Secret
metadata:
  name: cinderblock-tls-{name}
  labels: {{app.kubernetes.io/part-of: cinderblock}}
stringData:
"
    );
    for (file, text) in files {
        // A JSON string is also a YAML string, whatever it contains.
        let _ = writeln!(yaml, "  {file}: {}", serde_json::Value::from(text.as_str()));
    }
    yaml
}
