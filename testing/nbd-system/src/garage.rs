//! Garage, a real S3 server, on loopback. It has the one bucket `backups`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use nbd_testkit::{ServerProcess, ServerSetup, free_port, wait_for};
use tempfile::TempDir;

/// The access key that may read and write.
pub const WRITER: &str = "GK111111111111111111111111";

/// The access key that may only read.
pub const READER: &str = "GK222222222222222222222222";

/// The secret of both keys.
pub const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A running server. Dropping it deletes its data.
#[derive(Debug)]
pub struct Garage {
    process: ServerProcess,
    program: PathBuf,
    configuration: String,
    _directory: TempDir,
}

impl Garage {
    /// Starts `program` with its data below `parent`.
    ///
    /// # Errors
    /// If a step of the set-up fails.
    pub fn start(program: &Path, parent: &Path) -> anyhow::Result<Self> {
        let directory = TempDir::new_in(parent)?;
        let (home, rpc, http) = (directory.path().display(), free_port(), free_port());
        let configuration = format!("{home}/garage.toml");
        let settings = format!(
            "metadata_dir = '{home}/metadata'
             data_dir = '{home}/data'
             replication_factor = 1
             compression_level = 'none'
             rpc_bind_addr = '127.0.0.1:{rpc}'
             rpc_public_addr = '127.0.0.1:{rpc}'
             rpc_secret = '{SECRET}'
             s3_api = {{ api_bind_addr = '127.0.0.1:{http}', s3_region = 'us-east-1' }}"
        );
        fs::write(&configuration, settings)?;
        let mut process = ServerProcess::new(ServerSetup {
            name: "garage".to_owned(),
            nbd: 0,
            http,
            program: program.to_owned(),
            arguments: ["--config", &configuration, "server"].map(String::from).into(),
            environment: vec![("RUST_LOG".to_owned(), "garage=info".to_owned())],
            directory: directory.path().to_owned(),
        });
        process.spawn();
        let garage =
            Self { process, program: program.to_owned(), configuration, _directory: directory };
        wait_for("Garage", || garage.manage("status").map_err(|error| error.to_string()));
        let node = garage.manage("node id --quiet")?;
        garage.manage(&format!("layout assign --zone z --capacity 1T {node:.16}"))?;
        garage.manage("layout apply --version 1")?;
        garage.manage("bucket create backups")?;
        for (key, rights) in [(WRITER, "--read --write"), (READER, "--read")] {
            garage.manage(&format!("key import --yes {key} {SECRET}"))?;
            garage.manage(&format!("bucket allow {rights} backups --key {key}"))?;
        }
        Ok(garage)
    }

    /// Runs a subcommand of `garage`, and returns its output.
    ///
    /// # Errors
    /// If the subcommand fails.
    pub fn manage(&self, words: &str) -> anyhow::Result<String> {
        let mut command = Command::new(&self.program);
        let output =
            command.args(["--config", &self.configuration]).args(words.split(' ')).output()?;
        ensure!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// The variables of a client with the access key `key`. They replace those of the developer.
    #[must_use]
    pub fn variables(&self, key: &str) -> [(&'static str, String); 5] {
        [
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.process.http_address().1)),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", key.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
            ("AWS_SESSION_TOKEN", String::new()),
        ]
    }

    /// How many requests for the bucket have begun, according to the server's log.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.process.stderr().matches(" /backups").count()
    }
}
