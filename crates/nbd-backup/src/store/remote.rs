//! Recognizes the address of another machine where a local path is expected.

use std::net::Ipv4Addr;
use std::path::Path;

use super::StoreError;

/// With these endings, even two labels name a host. Others are usual in directories: `backups.old`.
const TOP_DOMAINS: [&str; 9] =
    ["local", "localdomain", "lan", "internal", "corp", "com", "net", "org", "io"];

/// Whether `path` has the form of an address for NFS, SMB, scp, restic, rclone or S3.
#[must_use]
pub fn looks_remote(path: &Path) -> bool {
    let text = path.to_string_lossy();
    if let Some(share) = text.strip_prefix("//") {
        // Scripts also write `$ROOT/mnt`, with a slash as the root.
        return !Path::new("/").join(share.split('/').next().unwrap_or_default()).exists();
    }
    let (first, rest) = text.split_once('/').unwrap_or((&text, ""));
    if let Some((before, after)) = first.split_once(':') {
        return !is_time(before, after);
    }
    let labels = Vec::from_iter(first.split('.'));
    let is_top = |label: &str| TOP_DOMAINS.iter().any(|it| it.eq_ignore_ascii_case(label));
    let is_domain = (labels.len() > 2 || labels.len() == 2 && is_top(labels[1]))
        && labels.iter().all(|label| !label.is_empty())
        && labels.last().is_some_and(|last| last.chars().all(|c| c.is_ascii_alphabetic()));
    let is_host = is_domain || first.contains('@') || first.parse::<Ipv4Addr>().is_ok();
    let is_scheme = ["s3", "s3;", "http", "https"].contains(&first.to_lowercase().as_str());
    first.starts_with('\\') || !rest.is_empty() && (is_host || is_scheme)
}

/// Fails if creating `path` would put data on this machine that the user expects on another.
pub fn refuse_remote(path: &Path) -> Result<(), StoreError> {
    // A directory such as `nas:` is the trace of an earlier mistake, and excuses no new path.
    let first = path.iter().next().unwrap_or_default();
    let is_meant = !first.as_encoded_bytes().ends_with(b":") && Path::new(first).is_dir();
    if !looks_remote(path) || path.exists() || is_meant && path.is_relative() {
        return Ok(());
    }
    // The address may contain a password.
    let text = path.to_string_lossy();
    let has_password = text.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'));
    let (shown, local) = if has_password { ("the path", "PATH") } else { (&*text, &*text) };
    Err(StoreError::settings(format!(
        "{shown} looks like the address of another machine, but would be created on this one; \
         mount the share, or write ./{}. A repository in a bucket is s3://BUCKET/PREFIX",
        local.trim_start_matches('/')
    )))
}

/// Whether the colon between these texts is that of a time, as in `db-2026-12-18T04:30.img`.
fn is_time(before: &str, after: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let name = before.trim_end_matches(is_digit);
    let minutes = &after[..after.len() - after.trim_start_matches(is_digit).len()];
    // A host such as `nas01` has its number directly after a letter.
    name.len() < before.len()
        && !name.ends_with(|c: char| c.is_ascii_alphabetic() && c != 'T')
        && before.rsplit('@').next().is_some_and(|host| host.parse::<Ipv4Addr>().is_err())
        && !before.starts_with('[')
        && minutes.len() == 2
        && minutes < "60"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_of_other_programs_are_refused() {
        for text in [
            "nas:/volume1/backups",
            "nas:",
            "nas:2026-12-18T04:30",
            "me@nas:backups",
            "me@nas/backups",
            "sftp:me:hunter2@nas:/backups",
            "b2:bucket",
            ":sftp,host=nas:backups",
            "minio:9000/bucket",
            "nas-1:80/bucket",
            "nas01:22/backups",
            "10.0.0.12:22/backups",
            "10.0.0.12/backups",
            "[fd00:12::1]:/backups",
            "s3.example.com/bucket",
            "nas.local/backups",
            "NAS.LAN/backups",
            "example.com/bucket",
            "//no-such-nas/share",
            r"\\nas\share",
            "S3:/bucket",
            "s3//bucket",
            "s3;//bucket",
        ] {
            let error = refuse_remote(Path::new(text)).expect_err(text).to_string();
            assert!(error.contains("mount the share") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn times_and_explicit_paths_are_local() {
        for text in [
            "2026-12-18T04:30",
            "2026-12-18T04:30:00+01:00/repo",
            "db@2026-12-18T02:00:07Z.img",
            "backup 2026-12-18 4:30",
            "db.2026.raw.img",
            "db@monday.img",
            "./nas:/backups",
            "../nas:backups",
            "/mnt/nas:backups",
            "backups/nas:1",
            "backups.old/repo",
            ".local/backups",
            "//proc/backups",
            "s3",
        ] {
            assert!(!looks_remote(Path::new(text)), "{text}");
        }
    }
}
