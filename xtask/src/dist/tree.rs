//! The files that the archive and the deb share, in a temporary directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap_complete::Shell;
use tempfile::TempDir;

use super::{Release, SERVICES};

/// Files of the checkout, and their paths below the prefix.
const COPIES: [(&str, &str); 8] = [
    ("deploy/systemd/nbd-socket.socket", "lib/systemd/system/nbd-socket.socket"),
    ("deploy/systemd/nbd-backup.timer", "lib/systemd/system/nbd-backup.timer"),
    ("deploy/systemd/cinderblock.sysusers", "lib/sysusers.d/cinderblock.conf"),
    ("deploy/systemd/cinderblock.tmpfiles", "lib/tmpfiles.d/cinderblock.conf"),
    ("deploy/systemd/cluster.toml", "share/cinderblock/cluster.toml"),
    ("deploy/prometheus/alerts.yml", "share/cinderblock/alerts.yml"),
    ("deploy/grafana/dashboards/cinderblock.json", "share/cinderblock/dashboard.json"),
    ("README.md", "share/doc/cinderblock/README.md"),
];

/// Where a package is installed.
#[derive(Debug, Clone, Copy)]
pub(super) enum Prefix {
    /// `/usr`, for the deb.
    System,
    /// `/usr/local`, for the archive. Only the units and `keepalived.conf` name this place.
    Local,
}

/// A directory whose permissions do not depend on the umask. Paths are relative to it.
#[derive(Debug)]
pub(super) struct Tree(TempDir);

impl Tree {
    pub(super) fn new() -> anyhow::Result<Self> {
        TempDir::new().map(Self).context("create a temporary directory")
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Adds the shared files below the directory `top`.
    pub(super) fn install(
        &self,
        release: &Release<'_>,
        top: &str,
        prefix: Prefix,
    ) -> anyhow::Result<()> {
        let (bin, zsh) = match prefix {
            Prefix::System => ("/usr/bin", "vendor-completions"),
            Prefix::Local => ("/usr/local/bin", "site-functions"),
        };
        self.add_program(&release.program.path, &format!("{top}/bin"))?;
        for (from, to) in COPIES {
            self.copy(&release.root.join(from), &format!("{top}/{to}"))?;
        }
        for (name, text) in read_all(&release.root.join("deploy/systemd"), ".service")? {
            let text = text.replace("=/usr/bin/nbd", &format!("={bin}/nbd"));
            self.write(&format!("{top}/lib/systemd/system/{name}"), text)?;
        }
        for (name, text) in read_all(&release.root.join("deploy/keepalived"), ".conf")? {
            let text = text.replace("/usr/bin/nbdctl", &format!("{bin}/nbdctl"));
            self.write(&format!("{top}/share/cinderblock/{name}"), text)?;
        }
        let doc = format!("{top}/share/doc/cinderblock");
        for file in files_below(&release.root.join("docs"))? {
            self.copy(&file, &format!("{doc}/{}", file.strip_prefix(release.root)?.display()))?;
        }
        let script = release.root.join("deploy/restore-backup.py");
        self.copy(&script, &format!("{doc}/examples/restore-backup.py"))?;
        self.write(&format!("{doc}/THIRD-PARTY-LICENSES.txt"), &release.licences)?;
        for (path, page) in &release.manual.pages {
            self.write(&format!("{top}/share/man/{path}"), page)?;
        }
        for (shell, name, script) in &release.manual.completions {
            let path = match shell {
                Shell::Zsh => format!("zsh/{zsh}/_{name}"),
                Shell::Fish => format!("fish/vendor_completions.d/{name}.fish"),
                _ => format!("{shell}-completion/completions/{name}"),
            };
            self.write(&format!("{top}/share/{path}"), script)?;
        }
        Ok(())
    }

    /// Adds `nbdctl` and the links of the services.
    pub(super) fn add_program(&self, program: &Path, directory: &str) -> anyhow::Result<()> {
        self.copy_executable(program, &format!("{directory}/nbdctl"))?;
        for service in SERVICES {
            symlink("nbdctl", self.path().join(directory).join(service))?;
        }
        Ok(())
    }

    pub(super) fn copy_executable(&self, from: &Path, to: &str) -> anyhow::Result<()> {
        self.copy(from, to)?;
        set_mode(&self.path().join(to), 0o755)
    }

    pub(super) fn copy(&self, from: &Path, to: &str) -> anyhow::Result<()> {
        self.write(to, fs::read(from).with_context(|| format!("read {}", from.display()))?)
    }

    pub(super) fn write(&self, path: &str, content: impl AsRef<[u8]>) -> anyhow::Result<()> {
        self.add_directory(Path::new(path).parent().context("a file needs a name")?)?;
        let path = self.path().join(path);
        fs::write(&path, content).with_context(|| format!("write {}", path.display()))?;
        set_mode(&path, 0o644)
    }

    pub(super) fn add_directory(&self, path: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(self.path().join(path))
            .with_context(|| format!("create {}", path.display()))?;
        path.ancestors().try_for_each(|path| set_mode(&self.path().join(path), 0o755))
    }
}

/// The sorted regular files in `directory` and below it. Does not follow links.
pub(super) fn files_below(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("list {}", directory.display()))? {
        let entry = entry?;
        match entry.file_type()? {
            kind if kind.is_dir() => files.extend(files_below(&entry.path())?),
            kind if kind.is_file() => files.push(entry.path()),
            _ => {}
        }
    }
    files.sort();
    Ok(files)
}

/// The relative path and the text of each file whose name ends with `suffix`.
pub(super) fn read_all(directory: &Path, suffix: &str) -> anyhow::Result<Vec<(String, String)>> {
    let mut found = Vec::new();
    for file in files_below(directory)? {
        let name = file.strip_prefix(directory)?.display().to_string();
        if name.ends_with(suffix) {
            let text = fs::read_to_string(&file).with_context(|| format!("read {name}"))?;
            found.push((name, text));
        }
    }
    Ok(found)
}

fn set_mode(path: &Path, mode: u32) -> anyhow::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
        .with_context(|| format!("set the permissions of {}", path.display()))
}
