//! The installed systemd units, with the example cluster: three nodes on one machine.

use anyhow::{Context as _, ensure};

use super::shell::Shell;

const REPLICAS: &str = "nbd-replica@nbd-1-{1,2,3}";

const FRONTS: &str = "nbd-lb nbd-control";

const VOLUME: &str = "nbd://127.0.0.1/vol1";

/// Runs `test`, and adds the end of the units' log to an error.
pub(super) fn with_journal(
    shell: &Shell<'_>,
    test: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    test().with_context(|| {
        let journal = shell.run_quietly("journalctl --no-pager --lines=60 --unit='nbd-*'");
        format!("the units logged:\n{}\n", journal.unwrap_or_default())
    })
}

pub(super) fn check_none_is_enabled(shell: &Shell<'_>) -> anyhow::Result<()> {
    let found = shell.run(
        "find /etc/systemd -name 'nbd-*'; \
         systemctl list-units --no-legend --state=active,activating 'nbd-*'",
    )?;
    ensure!(found.is_empty(), "these units are enabled or running:\n{found}");
    Ok(())
}

/// Starts a cluster as docs/FILES.md says, stores an image, and tries the other units.
pub(super) fn start(shell: &Shell<'_>, prefix: &str) -> anyhow::Result<()> {
    let others = "nbd-{lb,lb-takeover,control,balance,attach,docker,socket,backup,volume@vol1}";
    let findings =
        shell.run(&format!("systemd-analyze verify {{{REPLICAS},{others}}}.service 2>&1"))?;
    ensure!(findings.is_empty(), "the units have mistakes:\n{findings}");
    shell.run(&format!("cp {prefix}/share/cinderblock/cluster.toml /etc/cinderblock/"))?;
    enable(shell)?;
    for pid in pids(shell, &format!("{REPLICAS} {FRONTS}"))? {
        let user = shell.run_quietly(&format!("grep ^Uid /proc/{pid}/status | cut -f2"))?;
        let expected = shell.run_quietly("id -u cinderblock")?;
        ensure!(user == expected, "process {pid} runs as user {user}, not as cinderblock");
    }
    shell.run("nbdctl volume create vol1 --size 32MiB")?;
    shell.run(&format!("head -c 32M /dev/urandom > disk.img; nbdcopy disk.img {VOLUME}"))?;
    reload(shell)?;
    docker_plugin(shell)?;
    balance(shell)
}

/// The plugin reaches the control API from its sandbox, and Docker would see its mounts.
fn docker_plugin(shell: &Shell<'_>) -> anyhow::Result<()> {
    // The device manager cannot run in a container.
    shell.run(
        "nbdctl volume create docker/db --size 32MiB; \
         systemctl start --job-mode=ignore-dependencies nbd-docker",
    )?;
    shell.wait_for("grep -q docker/db /var/lib/cinderblock-docker/volumes.json")?;
    let pid = pids(shell, "nbd-docker")?.concat();
    shell.run(&format!("test /proc/{pid}/ns/mnt -ef /proc/1/ns/mnt")).map(drop)
}

/// `systemctl reload` reaches each service, and fails for an invalid file. It restarts nothing.
fn reload(shell: &Shell<'_>) -> anyhow::Result<()> {
    let units = format!("{REPLICAS} {FRONTS}");
    let (before, file) = (pids(shell, &units)?, "/etc/cinderblock/cluster.toml");
    let wait_for_result = |is_ok: u8| {
        shell.wait_for(&format!(
            "for port in 111{{1,2,3}}3 8080 8090; do nbdctl probe http://127.0.0.1:$port/metrics \
             | grep -x 'config_last_reload_successful {is_ok}'; done"
        ))
    };
    shell.run(&format!(
        "echo invalid >> {file}; \
         for unit in {units}; do if systemctl reload $unit; then exit 1; fi; done"
    ))?;
    wait_for_result(0)?;
    shell.run(&format!("sed -i '$d' {file}; systemctl reload {units}"))?;
    wait_for_result(1)?;
    ensure!(pids(shell, &units)? == before, "a reload restarted a service");
    Ok(())
}

/// `nbd-balance` forwards a client to the load balancer. The unit stays enabled for the purge.
fn balance(shell: &Shell<'_>) -> anyhow::Result<()> {
    shell.run(
        "printf 'NBD_BALANCE_%s\\n' BACKENDS=127.0.0.1:10809 NBD=127.0.0.1:10810 \
         > /etc/cinderblock/balance.env; systemctl enable --now nbd-balance",
    )?;
    shell.wait_for("nbdctl probe http://127.0.0.1:8089/health")?;
    shell.run("nbdcopy nbd://127.0.0.1:10810/vol1 - | cmp - disk.img").map(drop)
}

/// systemd restarts all services after `kill -9`, and the image is intact.
pub(super) fn survive_a_kill(shell: &Shell<'_>) -> anyhow::Result<()> {
    let old = pids(shell, &format!("{REPLICAS} {FRONTS}"))?;
    shell.run(&format!("kill -9 {}", old.join(" ")))?;
    shell.wait_for(&format!("for pid in {}; do test ! -e /proc/$pid; done", old.join(" ")))?;
    wait_until_ready(shell)?;
    compare(shell)
}

/// The command `install` replaces the program and restarts nothing. `nbd-lb-takeover` then starts
/// the new load balancer. One client writes before and after both, and cannot attach again.
pub(super) fn upgrade(shell: &Shell<'_>, install: &str) -> anyhow::Result<()> {
    let replicas = pids(shell, REPLICAS)?;
    let balancer = pids(shell, "nbd-lb")?.concat();
    let main_pid = "$(systemctl show --value --property=MainPID nbd-lb)";
    // `head` ends only when nbdcopy, which attaches first, has read most of the bytes.
    shell.run(&format!(
        "head -c 32M /dev/urandom > disk.img
{{
  head -c 16M disk.img
  {install} >&2
  test {main_pid} = {balancer}
  systemctl start nbd-lb-takeover
  tail -c 16M disk.img
}} | nbdcopy - {VOLUME}"
    ))?;
    ensure!(pids(shell, REPLICAS)? == replicas, "the upgrade restarted a replica");
    // The kernel marks the program of a process as deleted once the file is replaced.
    let is_old = |pid: &str| -> anyhow::Result<bool> {
        Ok(shell.run(&format!("readlink /proc/{pid}/exe"))?.ends_with("(deleted)"))
    };
    ensure!(is_old(&replicas[0])?, "the upgrade did not replace the program");
    ensure!(!is_old(&pids(shell, "nbd-lb")?.concat())?, "nbd-lb still runs the old program");
    compare(shell)
}

/// A purge stops and disables the units. After the command `install`, the image is still there.
pub(super) fn purge_and_install(shell: &Shell<'_>, install: &str) -> anyhow::Result<()> {
    shell.run("apt-get purge --yes cinderblock; test ! -e /usr/bin/nbdctl")?;
    check_none_is_enabled(shell)?;
    shell.run(install)?;
    check_none_is_enabled(shell)?;
    enable(shell)?;
    compare(shell)
}

fn enable(shell: &Shell<'_>) -> anyhow::Result<()> {
    shell.run(&format!("systemctl enable --now {REPLICAS} {FRONTS}"))?;
    wait_until_ready(shell)
}

fn wait_until_ready(shell: &Shell<'_>) -> anyhow::Result<()> {
    shell.wait_for(
        "for port in 111{1,2,3}3 8080; do nbdctl probe http://127.0.0.1:$port/readyz; done; \
         nbdctl health",
    )
}

fn compare(shell: &Shell<'_>) -> anyhow::Result<()> {
    shell.run(&format!("nbdcopy {VOLUME} - | cmp - disk.img")).map(drop)
}

/// The process of each unit. It is an error if one has none.
fn pids(shell: &Shell<'_>, units: &str) -> anyhow::Result<Vec<String>> {
    let shown = shell.run_quietly(&format!("systemctl show --value --property=MainPID {units}"))?;
    let pids: Vec<String> = shown.split_whitespace().map(str::to_owned).collect();
    ensure!(!pids.is_empty() && pids.iter().all(|pid| pid != "0"), "{units} have pids {pids:?}");
    Ok(pids)
}
