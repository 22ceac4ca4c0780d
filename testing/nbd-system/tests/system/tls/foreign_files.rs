//! TLS files in the other forms that OpenSSL and Windows write.

use std::path::Path;
use std::process::Command;

use nbd_testkit::require_tools;
use nbd_tls::Tls;

use crate::tls::https::strict_ca;
use crate::up::support::exits;

/// Replaces `file` with the output of `command`, which calls it FILE.
fn convert(dir: &Path, file: &str, command: &str) {
    let script = format!("{} > new && mv new {file}", command.replace("FILE", file));
    exits(Command::new("sh").current_dir(dir).args(["-c", &script]), 0);
}

#[test]
fn the_command_in_the_error_makes_a_binary_file_usable() {
    require_tools!["openssl"];
    let ca = strict_ca();
    let dir = ca.balancer();
    for (file, command) in [
        ("server-cert.pem", "openssl x509 -outform DER -in FILE"),
        ("server-key.pem", "openssl pkey -outform DER -in FILE"),
        ("ca-crl.pem", "openssl crl -outform DER -in FILE"),
        ("ca-cert.pem", "iconv -t UTF-16 FILE"),
    ] {
        convert(&dir, file, command);
        let reason = Tls::open(&dir).unwrap_err().reason;
        convert(&dir, file, reason.split('`').nth(1).expect(&reason));
        assert_eq!(Tls::open(&dir).unwrap().defect(), None);
    }
    let pack = "openssl pkcs12 -export -passout pass: -inkey server-key.pem -in FILE";
    convert(&dir, "server-cert.pem", pack);
    assert!(Tls::open(&dir).unwrap_err().reason.contains("PKCS #12"));
}

#[test]
fn an_unsupported_key_is_not_called_damaged() {
    require_tools!["openssl"];
    let ca = strict_ca();
    for (kind, named) in [
        ("ec -pkeyopt ec_paramgen_curve:P-521", "the curve P-521"),
        ("rsa:1024", "RSA with 1024 bits"),
        ("ed448", "1.3.101.113"),
    ] {
        let create = "openssl req -x509 -nodes -subj /CN=lb -keyout server-key.pem -newkey";
        convert(&ca.balancer(), "server-cert.pem", &format!("{create} {kind}"));
        let reason = Tls::open(&ca.balancer()).unwrap_err().reason;
        assert!(reason.contains(named) && !reason.contains("damaged"), "{reason}");
    }
}
