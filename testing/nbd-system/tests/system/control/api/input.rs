//! Requests that are too large, or that other tools encode in their own way.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use nbd_testkit::{Cluster, DEADLINE};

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
    for (path, kind, status) in [
        ("/console/login", "application/x-www-form-urlencoded", 413),
        ("/api/v1/certificates/renew", "application/json", 403),
    ] {
        // The answer must come although most of the body never does.
        let head = format!("Host: localhost\r\nContent-Type: {kind}\r\nContent-Length: 1000000");
        let mut stream = TcpStream::connect(control.http_address()).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        let request = format!("POST {path} HTTP/1.1\r\n{head}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).unwrap();
        assert_eq!(String::from_utf8_lossy(&start), format!("HTTP/1.1 {status}"), "{path}");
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
