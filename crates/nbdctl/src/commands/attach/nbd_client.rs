//! The form of device name that each version of `nbd-client` accepts.

use std::path::Path;
use std::process::{Command, Stdio};

use nbd_attach::Device;

/// How a command line names a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameForm {
    /// `/dev/nbd0`.
    Path,
    /// `nbd0`.
    Name,
}

/// The only version that refuses `/dev/nbd0`. Earlier versions refuse `nbd0`, later ones take both.
const VERSION_WITH_NAMES: &str = "3.27.1";

impl NameForm {
    /// The forms to try, the most likely first. Returns both if the version is unknown.
    pub(super) fn of(program: &Path) -> &'static [Self] {
        let mut command = Command::new(program);
        let output = command.arg("--version").stdin(Stdio::null()).output();
        let text = output.map(|output| output.stdout).unwrap_or_default();
        Self::of_version(&String::from_utf8_lossy(&text))
    }

    /// Chooses the forms from the output of `--version`: `This is nbd-client, from nbd 3.27.1`.
    fn of_version(text: &str) -> &'static [Self] {
        let is_digit = |word: &&str| word.starts_with(|c: char| c.is_ascii_digit());
        let Some(word) = text.split_whitespace().find(is_digit) else {
            return &[Self::Path, Self::Name];
        };
        // Packages append their own revision.
        let end = word.find(|c: char| c != '.' && !c.is_ascii_digit()).unwrap_or(word.len());
        match &word[..end] {
            VERSION_WITH_NAMES => &[Self::Name],
            _ => &[Self::Path],
        }
    }

    /// The device in this form.
    pub(super) fn name(self, device: Device) -> String {
        match self {
            Self::Path => device.to_string(),
            Self::Name => device.name(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_decides_on_the_form() {
        for (text, forms) in [
            ("This is nbd-client, from nbd 3.24\n", &[NameForm::Path][..]),
            ("This is nbd-client, from nbd 3.27.0\n", &[NameForm::Path]),
            ("This is nbd-client, from nbd 3.27.1\n", &[NameForm::Name]),
            ("nbd-client version 3.27.1-2\n", &[NameForm::Name]),
            ("This is nbd-client, from nbd 3.27.10\n", &[NameForm::Path]),
            ("", &[NameForm::Path, NameForm::Name]),
        ] {
            assert_eq!(NameForm::of_version(text), forms, "{text}");
        }
    }
}
