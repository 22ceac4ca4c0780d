//! The first steps of a user with an installed `nbdctl`.

use std::process::{Child, ExitStatus};

use anyhow::{Context as _, bail, ensure};
use nbd_testkit::{free_port, free_ports_at};

use super::shell::{Shell, wait_until};

#[derive(Debug)]
pub(super) enum Ports {
    /// Those of the README. Only a container is sure to have them free.
    Default,
    Free,
}

/// Stores an image, kills `nbdctl up`, and compares the volume with the image after a restart. The
/// restart uses `--processes`, which must work with and without links.
pub(super) fn survives_a_kill(shell: &Shell<'_>, ports: &Ports) -> anyhow::Result<()> {
    let (port, flags) = match ports {
        Ports::Default => (10809, String::new()),
        Ports::Free => {
            let [nbd, http, api] = [(); 3].map(|()| free_port());
            let nodes = free_ports_at(&[111, 112, 113, 121, 122, 123, 131, 132, 133]);
            let fronts = format!("--nbd 127.0.0.1:{nbd} --http 127.0.0.1:{http}");
            (nbd, format!(" {fronts} --api 127.0.0.1:{api} --ports {nodes}"))
        }
    };
    let volume = format!("nbd://127.0.0.1:{port}/vol1");
    let first = Up::start(shell, &format!("--size 32MiB{flags}"))?;
    shell.run(&format!("head -c 32M /dev/urandom > disk.img; nbdcopy disk.img {volume}"))?;
    first.end("-9")?;
    let second = Up::start(shell, &format!("--processes{flags}"))?;
    shell.run(&format!("nbdcopy {volume} - | cmp - disk.img"))?;
    let status = second.end("-TERM")?;
    ensure!(status.success(), "nbdctl up ended with {status}:\n{}", shell.run("cat up.log")?);
    Ok(())
}

/// A running `nbdctl up`. Dropping it kills the process.
struct Up<'a> {
    shell: &'a Shell<'a>,
    /// `nbdctl`, or the `docker exec` that ends with it.
    child: Child,
}

impl<'a> Up<'a> {
    fn start(shell: &'a Shell<'a>, flags: &str) -> anyhow::Result<Self> {
        shell.run_quietly("rm -f up.pid; : > up.log")?;
        println!("$ nbdctl up {flags} &");
        let script = format!("echo $$ > up.pid; exec nbdctl up {flags} > up.log 2>&1");
        let child = shell.background(&script).spawn().context("start nbdctl up")?;
        let mut up = Self { shell, child };
        let mut log = String::new();
        let started = wait_until("the cluster", || {
            let ended = up.child.try_wait()?;
            log = shell.run_quietly("cat up.log")?;
            match ended {
                Some(status) => bail!("it ended with {status}"),
                None => Ok(log.contains("Cinderblock is up")),
            }
        });
        started.with_context(|| format!("nbdctl up printed:\n{log}\n"))?;
        Ok(up)
    }

    fn end(mut self, signal: &str) -> anyhow::Result<ExitStatus> {
        self.shell.run(&format!("kill {signal} $(cat up.pid)"))?;
        wait_until("the end of nbdctl up", || Ok(self.child.try_wait()?.is_some()))?;
        Ok(self.child.wait()?)
    }
}

impl Drop for Up<'_> {
    fn drop(&mut self) {
        // In a container, this ends only `docker exec`. The rest ends with the container.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
