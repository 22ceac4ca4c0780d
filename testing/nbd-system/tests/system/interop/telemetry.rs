//! The server's logs and metrics after normal use by third-party clients.

use nbd_testkit::{Cluster, ServerProcess, require_tools};

use super::fio::fio;
use super::{Front, for_each_front};
use crate::support::MIB;
use crate::support::command::tool;
use crate::support::content::scattered_image;
use crate::support::map::{nbdinfo_map, qemu_map};

for_each_front! {
    clients_cause_no_warning_and_no_refusal,
    the_requests_of_clients_are_counted,
}

/// Runs a typical workload with each client in turn.
fn use_all_clients(cluster: &Cluster) {
    let uri = cluster.front().uri("volume");
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    tool("nbdcopy").arg(&image).arg(&uri).run();
    tool("nbdcopy").arg(&uri).arg(cluster.directory().join("back")).run();
    let convert = tool("qemu-img").args(["convert", "-n", "-f", "raw", "-O", "raw"]);
    convert.arg(&image).arg(&uri).run();
    let io = ["-f", "raw", "-c", "discard 0 1M", "-c", "write -z -u -n 1M 1M", "-c", "flush"];
    tool("qemu-io").args(io).arg(&uri).run();
    tool("nbdinfo").args(["--list", &uri]).run();
    nbdinfo_map(&uri);
    qemu_map(&uri);
    fio(cluster, "volume", &["--rw=randtrimwrite", "--bs=8k", "--iodepth=1", "--size=2m"]);
}

fn clients_cause_no_warning_and_no_refusal(front: Front) {
    require_tools!["nbdinfo", "nbdcopy", "qemu-img", "qemu-io", "fio"];
    let mut cluster = front.cluster("32MiB");
    use_all_clients(&cluster);
    let log = cluster.front().stderr();
    let is_warning = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
    assert_eq!(log.lines().filter(is_warning).collect::<Vec<_>>(), [""; 0]);
    for name in
        ["nbd_requests_refused_total", "nbd_requests_failed_total", "nbd_connections_refused_total"]
    {
        assert_eq!(metric(cluster.front(), name), 0, "{name}");
    }
    let mut sum_over_nodes =
        |name| cluster.nodes().iter().map(|node| metric(node, name)).sum::<u64>();
    assert_eq!(sum_over_nodes("store_corrupt_reads_total"), 0);
    // Without a checkpoint, no read would have come from the data file.
    assert!(sum_over_nodes("checkpoint_seconds_count") > 0);
}

fn the_requests_of_clients_are_counted(front: Front) {
    require_tools!["nbdinfo", "nbdcopy", "qemu-img", "qemu-io", "fio"];
    let cluster = front.cluster("32MiB");
    use_all_clients(&cluster);
    for op in ["read", "write", "flush", "trim", "write_zeroes", "block_status"] {
        let name = format!("nbd_requests_seconds_count{{op=\"{op}\"}}");
        assert!(metric(cluster.front(), &name) > 0, "{name}");
    }
}

/// The value of a counter, by its name and labels.
fn metric(server: &ServerProcess, name: &str) -> u64 {
    let page = server.get("/metrics").body;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let value = value.unwrap_or_else(|| panic!("no {name} in\n{page}"));
    value.parse().unwrap_or_else(|_| panic!("{name} is {value}, not an integer"))
}
