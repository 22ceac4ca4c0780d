//! Pushes the images and the chart to a registry, with the logins of Docker and Helm.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context as _, ensure};

use super::image::{NODE_BASE, has_docker, has_node_base};
use crate::{process, test, tools};

/// `HOST[:PORT][/PATH]`. It has no character that needs an escape in YAML.
#[derive(Debug, Clone)]
pub(super) struct Registry(String);

impl FromStr for Registry {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let registry = Self(text.trim_end_matches('/').to_owned());
        let host = registry.host();
        let (name, port) = host.split_once(':').unwrap_or((host, "443"));
        // Docker would take any other first part for an account on Docker Hub.
        let is_host = host.contains(['.', ':']) || host == "localhost";
        let has_valid_path = registry.0.split('/').skip(1).all(is_name);
        if is_host && is_name(name) && port.parse::<u16>().is_ok() && has_valid_path {
            Ok(registry)
        } else {
            Err("write HOST[:PORT][/PATH] in lower case, such as registry.example/storage")
        }
    }
}

fn is_name(text: &str) -> bool {
    let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit();
    text.starts_with(is_plain)
        && text.ends_with(is_plain)
        && text.chars().all(|it| is_plain(it) || "._-".contains(it))
}

impl Registry {
    /// The full name of a repository or an image.
    pub(super) fn qualify(&self, name: &str) -> String {
        format!("{}/{name}", self.0)
    }

    /// Pushes the chart last, so that it never names a missing image.
    pub(super) fn push(&self, helm: &Path, images: &[String], chart: &Path) -> anyhow::Result<()> {
        for image in images {
            let remote = self.qualify(image);
            process::run(Command::new("docker").arg("tag").arg(image).arg(&remote))?;
            process::run(Command::new("docker").arg("push").arg(&remote))
                .with_context(|| format!("push {image}; check `docker login {}`", self.host()))?;
        }
        // At the same path, the chart would replace the image of the same name and version.
        let charts = format!("oci://{}", self.qualify("charts"));
        let mut push = Command::new(helm);
        push.arg("push").arg(chart).arg(&charts);
        process::run(push.args(self.is_loopback().then_some("--plain-http")))?;
        println!("the chart is {charts}/cinderblock");
        Ok(())
    }

    fn host(&self) -> &str {
        self.0.split('/').next().unwrap_or_default()
    }

    /// Docker needs no TLS for such a registry.
    fn is_loopback(&self) -> bool {
        self.host().split(':').next() == Some("localhost")
            || self.host().parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
    }
}

/// Checks the tools before the long build, and returns the path of Helm.
pub(super) fn prepare(root: &Path) -> anyhow::Result<PathBuf> {
    ensure!(has_docker(), "--push needs Docker, which does not answer: start it");
    ensure!(has_node_base(), "--push needs the node image: run `docker pull {NODE_BASE}` first");
    let of_tests = test::target_directory(root)?.join("tools/conda/bin/helm");
    let helm = tools::find("helm").or_else(|| of_tests.is_file().then_some(of_tests));
    helm.context("--push needs Helm: install it")
}
