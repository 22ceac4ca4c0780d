//! The settings, tokens and logs of the services.

use super::super::site::{Site, THREE, attach};
use super::{ROLL_OUT, edited};

pub(super) const RESTART: &str = "Restart the services";
pub(super) const PREFER: &str = "Prefer a leader";
pub(super) const TOKENS: &str = "Change tokens";
pub(super) const LOGS: &str = "Logs";

/// A file with a mistake stops the roll-out. A correct one takes effect without a disconnect.
pub(super) fn change_file(site: &mut Site) {
    let file = site.cluster_file.clone();
    let before = processes(site);
    site.cluster_file = format!("{file}[volumes]\ndefault_sise = \"3MiB\"\n");
    let refused = site.try_follow(ROLL_OUT, 0);
    assert_eq!(refused.code, Some(1), "{}", refused.text());
    site.first().wait_for_text("nbdctl health", "default_sise");
    site.wait_for_voters(&THREE);

    site.cluster_file = format!("{file}[volumes]\ndefault_size = \"3MiB\"\n");
    site.follow(ROLL_OUT, 0);
    site.wait_for_voters(&THREE);
    site.first().wait_for("nbdctl health --output json | jq -e '.warnings == []'");
    for (number, address) in ["10.0.0.1", "10.0.0.2", "10.0.0.3"].into_iter().enumerate() {
        assert_eq!(attach(address, &format!("new-{number}")).size(), 3 << 20, "at {address}");
    }
    assert_eq!(processes(site), before);
}

/// Each process is replaced, and no client is disconnected.
pub(super) fn restart(site: &mut Site) {
    let before = processes(site);
    site.follow(RESTART, 0);
    site.wait_for_voters(&THREE);
    let after = processes(site);
    assert!(before.iter().zip(&after).all(|(old, new)| old != new), "{before:?}, {after:?}");
}

pub(super) fn prefer_leader(site: &mut Site) {
    site.make_leader("nbd-1-3");
    let line = "  { replicas = [\"nbd-1-1\", \"nbd-1-2\", \"nbd-1-3\"] },\n";
    let preferring = site.quote(PREFER, 0);
    site.cluster_file = edited(&site.cluster_file, line, &preferring);
    site.follow(ROLL_OUT, 0);
    let wait_for_leader = |node| {
        let test = format!("jq -e 'all(.leader == \"{node}\")'");
        site.first().wait_for(&format!("nbdctl shard list --output json | {test}"));
    };
    wait_for_leader("nbd-1-2");
    site.first().run("nbdctl node drain nbd-1-2 --wait");
    wait_for_leader("nbd-1-1");
}

pub(super) fn tokens(site: &mut Site) {
    let [old, new] = ["a", "b"].map(|letter| letter.repeat(64));
    let accepts = |token: &str| format!("NBDCTL_TOKEN={token} nbdctl volume list");
    site.first().run(&format!(
        "install -m 0400 -o cinderblock -g cinderblock /dev/null /etc/cinderblock/tokens
        echo admin:me:{old} >> /etc/cinderblock/tokens
        echo NBD_CONTROL_TOKEN_FILE=/etc/cinderblock/tokens > /etc/cinderblock/control.env
        systemctl restart nbd-control"
    ));
    site.first().wait_for(&accepts(&old));

    site.first().prepare_edit("tokens", &format!("admin:me:{new}\n"));
    site.follow(TOKENS, 0);
    site.first().wait_for(&accepts(&new));
    assert_eq!(site.first().try_run(&accepts(&old)).code, Some(5));

    site.first().prepare_edit("tokens", &format!("boss:me:{old}\nadmin:me:{new}\n"));
    site.follow(TOKENS, 0);
    site.first().wait_for_text("journalctl --unit nbd-control", "only its valid lines count");
    site.first().run(&accepts(&new));
    assert_eq!(site.first().try_run(&accepts(&old)).code, Some(5));
}

/// Services survive SIGHUP. They also start and work with full partitions for logs and `/tmp`.
pub(super) fn logs(site: &mut Site) {
    assert!(site.follow(LOGS, 0).contains("nbd-replica["));
    let before = processes(site);
    site.first().run("systemctl kill --signal HUP nbd-replica@$NODE nbd-lb nbd-control");
    site.wait_for_voters(&THREE);
    assert_eq!(processes(site), before);

    let machine = site.machine("nbd-1-3");
    machine.run(
        r"mount -t tmpfs -o size=64k logs /var/log
        mount -o remount,size=64k /tmp
        for full in /var/log /tmp; do head -c 64k /dev/zero > $full/filler; done
        mkdir /etc/systemd/system/nbd-.service.d
        printf '[Service]\nStandardError=append:/var/log/%%N\n' \
            > /etc/systemd/system/nbd-.service.d/log.conf
        systemctl daemon-reload
        systemctl restart nbd-replica@$NODE nbd-lb nbd-control",
    );
    for port in [11003, 8080] {
        let dropped = "grep '^process_log_lines_dropped_total [1-9]'";
        machine.wait_for(&format!("curl -s http://10.0.0.3:{port}/metrics | {dropped}"));
    }
    machine.wait_for("nbdctl health");
    site.make_leader("nbd-1-3");
    site.final_address = "10.0.0.3";
}

/// The process ids of all services on all machines.
fn processes(site: &Site) -> Vec<String> {
    let show = "systemctl show --value --property MainPID nbd-replica@$NODE nbd-lb nbd-control";
    let ids = THREE.map(|name| site.machine(name).run(show));
    ids.iter().flat_map(|ids| ids.split_whitespace()).map(str::to_owned).collect()
}
