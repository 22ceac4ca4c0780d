//! fio's nbd engine, which verifies what it wrote.

use nbd_testkit::require_tools;

use super::socket::for_each_front_and_socket;
use super::{Exports, Start};
use crate::support::MIB;
use crate::support::command::tool;
use crate::support::map::json;

for_each_front_and_socket! {
    random_writes_verify,
    random_writes_of_any_size_and_offset_verify,
    writes_verify_while_others_are_in_flight,
    blocks_written_over_and_over_verify,
    blocks_trimmed_and_written_again_verify,
}

/// The byte counts of a successful fio run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FioBytes {
    pub(crate) written: u64,
    /// Includes the reads for verification.
    pub(crate) read: u64,
    pub(crate) trimmed: u64,
}

/// Runs fio on `volume` at queue depth 16, with a checksum in every block. Panics on an I/O or
/// verification error.
pub(crate) fn fio(cluster: &impl Exports, volume: &str, arguments: &[&str]) -> FioBytes {
    let common = [
        "--name=verify",
        "--ioengine=nbd",
        "--iodepth=16",
        "--verify=crc32c",
        "--verify_fatal=1",
        "--verify_state_save=0",
        "--group_reporting",
        "--output-format=json",
    ];
    let uri = format!("--uri={}", cluster.uri(volume));
    let fio = tool("fio").directory(cluster.directory()).args(common).arg(uri);
    let output = fio.args(arguments).run();
    // Skip any warnings before the JSON.
    let report = json(&output[output.find('{').expect("fio writes JSON")..]);
    let job = &report["jobs"][0];
    assert_eq!(job["error"], 0, "{job}");
    let bytes = |direction: &str| job[direction]["io_bytes"].as_u64().expect("a byte count");
    FioBytes { written: bytes("write"), read: bytes("read"), trimmed: bytes("trim") }
}

fn random_writes_verify(front: impl Start) {
    require_tools!["fio"];
    let cluster = front.exports("64MiB");
    let bytes = fio(&cluster, "volume", &["--rw=randwrite", "--bs=4k", "--size=16m"]);
    assert_eq!(bytes, FioBytes { written: 16 * MIB, read: 16 * MIB, trimmed: 0 });
}

fn random_writes_of_any_size_and_offset_verify(front: impl Start) {
    require_tools!["fio"];
    let cluster = front.exports("64MiB");
    let arguments = ["--rw=randwrite", "--bsrange=512-64k", "--blockalign=512", "--size=32m"];
    let bytes = fio(&cluster, "volume", &arguments);
    assert_eq!(bytes, FioBytes { written: 32 * MIB, read: 32 * MIB, trimmed: 0 });
}

fn writes_verify_while_others_are_in_flight(front: impl Start) {
    require_tools!["fio"];
    let cluster = front.exports("64MiB");
    let arguments =
        ["--rw=randwrite", "--bsrange=512-64k", "--blockalign=512", "--verify_backlog=32"];
    let bytes = fio(&cluster, "volume", &[&arguments[..], &["--size=32m"]].concat());
    assert_eq!(bytes.written, 32 * MIB);
    assert!(bytes.read >= 31 * MIB, "{bytes:?}");
}

fn blocks_written_over_and_over_verify(front: impl Start) {
    require_tools!["fio"];
    let cluster = front.exports("64MiB");
    // fio must serialize overlapping writes, or it cannot know which one wins.
    let arguments = ["--rw=randwrite", "--bs=4k", "--norandommap", "--serialize_overlap=1"];
    let bytes =
        fio(&cluster, "volume", &[&arguments[..], &["--size=2m", "--io_size=16m"]].concat());
    assert_eq!(bytes.written, 16 * MIB);
    assert!(bytes.read > MIB, "{bytes:?}");
}

fn blocks_trimmed_and_written_again_verify(front: impl Start) {
    require_tools!["fio"];
    let cluster = front.exports("64MiB");
    let arguments = ["--rw=randtrimwrite", "--bs=4k", "--serialize_overlap=1", "--size=8m"];
    let bytes = fio(&cluster, "volume", &arguments);
    assert_eq!(bytes, FioBytes { written: 8 * MIB, read: 8 * MIB, trimmed: 8 * MIB });
}
