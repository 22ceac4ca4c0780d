//! nbdinfo, qemu, and fio through nbdkit. All of them use GnuTLS.

use std::path::Path;

use nbd_testkit::require_tools;

use super::{TlsCluster, cluster};
use crate::interop::Exports as _;
use crate::support::MIB;
use crate::support::command::{Tool, tool};
use crate::support::content::scattered_image;
use crate::support::map::json;

/// Adds the object with the certificates to a qemu tool.
fn with_credentials(qemu: Tool, certificates: &Path) -> Tool {
    let dir = certificates.display();
    qemu.arg(format!("--object=tls-creds-x509,id=tls,endpoint=client,dir={dir}"))
}

fn image_options(cluster: &TlsCluster) -> String {
    let server = format!("server.type=inet,server.host=127.0.0.1,server.port={}", cluster.port());
    format!("driver=nbd,{server},export=volume,tls-creds=tls")
}

fn qemu_io(cluster: &TlsCluster, certificates: &Path, commands: &[&str]) -> Tool {
    let qemu = with_credentials(tool("qemu-io"), certificates);
    let qemu = qemu.args(commands.iter().flat_map(|command| ["-c", command]));
    qemu.arg("--image-opts").arg(image_options(cluster))
}

#[test]
fn nbdinfo_sees_volumes_only_with_tls() {
    require_tools!["nbdinfo"];
    let cluster = cluster("4MiB");
    let server = json(&tool("nbdinfo").args(["--json", &cluster.uri("volume")]).run());
    assert!(server["TLS"] == true && server["structured"] == true, "{server}");
    assert_eq!(server["exports"][0]["export-size"], 4 * MIB);
    assert!(tool("nbdinfo").args(["--list", &cluster.uri("")]).run().contains("\"volume\""));

    let plain = tool("nbdinfo").arg(cluster.balancer.uri("volume")).outcome();
    assert!(!plain.status.success() && plain.to_string().contains("TLS"), "{plain}");
}

#[test]
fn qemu_converts_reads_and_writes() {
    require_tools!["qemu-img", "qemu-io"];
    let cluster = cluster("32MiB");
    let (image, volume) = (cluster.directory().join("image"), image_options(&cluster));
    scattered_image(&image, 32 * MIB);
    let qemu_img = |command| with_credentials(tool("qemu-img").arg(command), &cluster.client);
    let convert = qemu_img("convert").args(["-n", "-W", "-f", "raw", "--target-image-opts"]);
    convert.arg(&image).arg(&volume).run();
    let file = format!("driver=file,filename={}", image.display());
    let compared = qemu_img("compare").args(["--image-opts", &file, &volume]).run();
    assert_eq!(compared.trim(), "Images are identical.");

    let commands = ["write -P 7 1 3M", "write -z 1M 4k", "read -P 7 2M 1M", "read -P 0 1M 4k"];
    qemu_io(&cluster, &cluster.client, &commands).run();
    assert_eq!(cluster.connect("volume").unwrap().read(1, 512).unwrap(), [7; 512]);
}

#[test]
fn qemu_nbd_lists_the_volumes() {
    require_tools!["qemu-nbd"];
    let cluster = cluster("1MiB");
    cluster.connect("volume").unwrap();
    let qemu_nbd = with_credentials(tool("qemu-nbd"), &cluster.client).arg("--tls-creds=tls");
    let list = qemu_nbd.args(["-L", "-b", "127.0.0.1", "-p", &cluster.port().to_string()]).run();
    assert!(list.contains("export: 'volume'"), "{list}");
}

/// fio's own NBD engine accepts no certificate directory in its URI.
#[test]
fn fio_verifies_its_writes_through_nbdkit() {
    require_tools!["fio", "nbdkit"];
    let cluster = cluster("16MiB");
    let fio = "fio --name=verify --ioengine=nbd --uri=\"$uri\" --rw=randwrite --bsrange=512-64k \
               --iodepth=16 --size=8m --verify=crc32c --verify_fatal=1 --verify_state_save=0 \
               --output-format=json";
    let nbdkit = tool("nbdkit").args(["--unix=-", "--run", fio, "nbd"]);
    let nbdkit = nbdkit.arg(format!("nbds://localhost:{}/volume", cluster.port()));
    let nbdkit = nbdkit.arg(format!("tls-certificates={}", cluster.client.display()));
    let output = nbdkit.directory(cluster.directory()).run();
    let job = &json(&output[output.find('{').unwrap()..])["jobs"][0];
    assert_eq!(job["error"], 0, "{job}");
    assert!(job["write"]["io_bytes"] == 8 * MIB && job["read"]["io_bytes"] == 8 * MIB, "{job}");
}

/// The directories have two CA certificates and two revocation lists then.
#[test]
fn clients_work_during_a_change_of_the_ca() {
    require_tools!["nbdinfo", "qemu-io"];
    let mut cluster = cluster("1MiB");
    let ca = cluster.ca.authority().clone();
    cluster.ca.client("mallory");
    ca.revoke("mallory").unwrap();
    ca.add_next().unwrap();
    for renewed in ["alice", "balancer"] {
        ca.renew(&[renewed], &[], None).unwrap();
        cluster.balancer.restart();
        tool("nbdinfo").args(["--size", &cluster.uri("volume")]).run();
        qemu_io(&cluster, &cluster.client, &["read 0 512"]).run();
    }
}
