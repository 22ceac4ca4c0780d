//! PEM files that somebody has joined or pasted.

use std::fs;

use nbd_ca::BALANCER;
use nbd_tls::Tls;
use nbd_tls::files::{CA_CERT, CA_CRL};

use crate::support::Ca;

fn text(ca: &Ca, file: &str) -> String {
    fs::read_to_string(ca.dir(BALANCER).join(file)).unwrap()
}

#[test]
fn each_block_of_joined_files_counts() {
    let (first, second) = (Ca::new(), Ca::new());
    let bob = second.client("bob").certificate().unwrap();
    second.authority.revoke("bob").unwrap();
    let joins: [fn(&str, &str) -> String; 5] = [
        |a, b| format!("{}{b}", a.trim_end()),
        |a, b| format!("\u{feff}{a}\u{feff}{b}").replace('\n', "\r\n"),
        |a, b| format!("{a}{b}").replace('\n', "\n  "),
        |a, b| format!("# ----------\n{a}----- next\n{b}"),
        |a, b| format!("# {}\n{a}{b}", a.replace('\n', "\n# ")),
    ];
    for (case, join) in joins.into_iter().enumerate() {
        let dir = first.copy_of(BALANCER);
        for file in [CA_CERT, CA_CRL] {
            let joined = join(&text(&first, file), &text(&second, file));
            fs::write(dir.path().join(file), joined).unwrap();
        }
        let tls = Tls::open(dir.path()).unwrap();
        assert!(tls.ca_certificates().len() == 2 && tls.is_revoked(&bob), "case {case}");
    }
    let with_list = text(&first, CA_CERT) + &text(&second, CA_CRL);
    fs::write(first.dir(BALANCER).join(CA_CERT), with_list).unwrap();
    assert!(first.process(BALANCER).is_revoked(&bob));
}

#[test]
fn a_block_that_cannot_be_read_is_not_skipped() {
    let ca = Ca::new();
    let (dir, good) = (ca.dir(BALANCER), text(&ca, CA_CERT));
    let cut_off = (1..good.trim_end().len()).map(|end| good[..end].to_owned());
    for bad in cut_off.chain([
        good[1..].to_owned(),
        format!("# note{good}"),
        format!("{}\n{good}", &good[..100]),
        good.replace('\n', " "),
        good.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
    ]) {
        fs::write(dir.join(CA_CERT), format!("{good}{bad}")).unwrap();
        let error = Tls::open(&dir).expect_err(&bad);
        assert!(error.reason.starts_with("PEM block 2 "), "{error}");
    }
}
