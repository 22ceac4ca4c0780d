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
