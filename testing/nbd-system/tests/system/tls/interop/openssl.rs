//! TLS versions and refused certificates, with `openssl s_client`.

use std::io::{self, Read as _, Seek as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use nbd_proto::constants::{OPTION_REPLY_MAGIC, option};
use nbd_proto::option::encode_option;
use nbd_testkit::nbd_ca::{Policy, Role, Validity};
use nbd_testkit::{DEADLINE, TestCa, require_tools, tools};

use super::{TlsCluster, cluster};

fn encoded(option: u32) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode_option(&mut bytes, option, &[]);
    bytes
}

/// Performs STARTTLS, which `s_client` does not know for NBD. Returns a port that leads to this
/// connection.
fn port_after_start_tls(cluster: &TlsCluster) -> u16 {
    let mut server = TcpStream::connect(cluster.balancer.nbd_address()).unwrap();
    server.set_read_timeout(Some(DEADLINE)).unwrap();
    server.read_exact(&mut [0; 18]).unwrap();
    server.write_all(&[&[0, 0, 0, 3], &encoded(option::STARTTLS)[..]].concat()).unwrap();
    server.read_exact(&mut [0; 20]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        let (client, _) = listener.accept().unwrap();
        let forward = |mut from: &TcpStream, mut to: &TcpStream| {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        };
        thread::scope(|scope| {
            scope.spawn(|| forward(&client, &server));
            forward(&server, &client);
        });
    });
    port
}

/// Sends `NBD_OPT_ABORT` inside TLS. Returns the messages of `s_client` unless a reply arrives.
fn exchange(cluster: &TlsCluster, client: Option<&Path>, flags: &[&str]) -> Result<(), String> {
    let mut input = tempfile::tempfile().unwrap();
    input.write_all(&encoded(option::ABORT)).and_then(|()| input.rewind()).unwrap();
    let mut openssl = Command::new(tools::tool("openssl").unwrap());
    openssl.args(["s_client", "-quiet", "-verify_return_error", "-x509_strict"]).args(flags);
    openssl.args(["-verify_hostname", "localhost", "-CAfile"]);
    openssl.arg(cluster.client.join("ca-cert.pem"));
    openssl.args(["-connect", &format!("127.0.0.1:{}", port_after_start_tls(cluster))]);
    if let Some(dir) = client {
        openssl.arg("-cert").arg(dir.join("client-cert.pem"));
        openssl.arg("-key").arg(dir.join("client-key.pem"));
    }
    let output = openssl.stdin(input).output().unwrap();
    let is_answered = output.stdout.starts_with(&OPTION_REPLY_MAGIC.to_be_bytes());
    if is_answered { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

#[test]
fn only_tls_1_2_and_1_3_with_modern_ciphers_work() {
    require_tools!["openssl"];
    let cluster = cluster("1MiB");
    let exchange = |flags: &[&str]| exchange(&cluster, Some(&cluster.client), flags);
    exchange(&["-tls1_3"]).unwrap();
    exchange(&["-tls1_3", "-ciphersuites", "TLS_CHACHA20_POLY1305_SHA256"]).unwrap();
    exchange(&["-tls1_2"]).unwrap();
    for old in [
        ["-tls1_1", "-cipher", "DEFAULT@SECLEVEL=0"],
        ["-tls1_2", "-cipher", "ECDHE-ECDSA-AES128-SHA"],
    ] {
        let messages = exchange(&old).unwrap_err();
        assert!(messages.contains("SSL alert number"), "{old:?}: {messages}");
    }
}

#[test]
fn both_sides_learn_why_a_certificate_is_refused() {
    require_tools!["openssl"];
    let mut cluster = cluster("1MiB");
    let foreign = TestCa::new("test", &[], Policy::default());
    let expired = cluster.ca.issue(Role::Client, "old", Validity::expired());
    let revoked = cluster.ca.client("mallory");
    cluster.ca.authority().revoke("mallory").unwrap();
    cluster.balancer.restart();
    for (client, alert, logged) in [
        (Some(foreign.client("alice")), "unknown ca", "foreign CA"),
        (Some(expired), "certificate expired", "has expired"),
        (Some(revoked), "certificate revoked", "is revoked"),
        (None, "certificate required", "no certificate"),
    ] {
        let messages = exchange(&cluster, client.as_deref(), &[]).unwrap_err();
        assert!(messages.contains(alert), "{alert}: {messages}");
        let started_at = Instant::now();
        while !cluster.balancer.stderr().contains(logged) {
            assert!(started_at.elapsed() < DEADLINE, "{logged}: {}", cluster.balancer.tail());
            thread::sleep(Duration::from_millis(10));
        }
    }
}
