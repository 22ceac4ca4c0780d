//! Requests that are too large, or that other tools encode in their own way.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use nbd_testkit::{Cluster, DEADLINE, http};

#[test]
fn a_stranger_gets_one_small_request_for_each_connection() {
    let cluster = Cluster::start();
    let control = cluster.control();
    for address in [control.http_address(), cluster.at(0).http_address()] {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the server speaks HTTP/2");
    }
    let body = format!("token={}", "x".repeat(9000));
    for (path, kind) in [
        ("/console/login", "application/x-www-form-urlencoded"),
        ("/api/v1/certificates/renew", "application/json"),
    ] {
        let headers = [("Content-Type", kind)];
        let answer = http::request(control.http_address(), "POST", path, &headers, body.as_bytes());
        assert_eq!(answer.unwrap().status, 413, "{path}");
    }
    let status =
        |bytes| control.send("GET", "/livez", &[("Cookie", &"x".repeat(bytes))], "").status;
    assert_eq!([50_000, 66_000].map(status), [200, 431]);
}

#[test]
fn errors_and_audit_lines_repeat_little_of_a_request() {
    let cluster = Cluster::start();
    let control = cluster.control();
    let fields = Vec::from_iter((0..80_000).map(|number| format!(r#""{number}":0"#)));
    let long = "x".repeat(500_000);
    for (fields, expected) in [
        (fields.join(","), "and 79990 more"),
        (format!(r#""{long}":0"#), "unknown field"),
        (format!(r#""labels":{{"{long}":""}}"#), "a label's name"),
    ] {
        let answer = control.send("POST", "/api/v1/volumes", &[], &format!("{{{fields}}}")).body;
        assert!(answer.len() < 16 << 10, "{} bytes", answer.len());
        assert!(answer.contains(expected), "{answer}");
    }
    assert_eq!(control.send("POST", &format!("/{}", &long[..50_000]), &[], "").status, 404);
    let log = control.stderr();
    let audit = Vec::from_iter(log.lines().filter(|line| line.contains(" audit: ")).map(str::len));
    assert!(audit.len() == 4 && audit.iter().all(|bytes| *bytes < 4096), "{audit:?}");
}

#[test]
fn a_body_may_start_with_a_byte_order_mark() {
    let cluster = Cluster::start();
    let control = cluster.control();
    for (path, body) in [("volumes", "{\"name\":\"v\"}\r\n"), ("volumes/v/snapshots", "")] {
        let (path, body) = (format!("/api/v1/{path}"), format!("\u{feff}{body}"));
        let answer = control.send("POST", &path, &[], &body);
        assert_eq!(answer.status, 201, "{answer:?}");
    }
}
