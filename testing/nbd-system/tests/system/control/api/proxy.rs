//! The console, with the headers that arrive through a reverse proxy.

use nbd_testkit::{Cluster, http};

const ORIGIN: (&str, &str) = ("Origin", "https://console.example:24443");
const SAME_ORIGIN: (&str, &str) = ("Sec-Fetch-Site", "same-origin");
const HTTPS: (&str, &str) = ("X-Forwarded-Proto", "https");

#[test]
fn the_console_works_behind_a_proxy_with_tls_and_a_password() {
    let cluster = Cluster::start();
    let file = cluster.directory().join("tokens");
    std::fs::write(&file, "admin:ops:sesame\n").unwrap();
    let control = cluster.control_with(&[&format!("--token-file={}", file.display())]);
    let log_in = |headers: &[(&str, &str)]| {
        let headers = [headers, &[("Content-Type", "application/x-www-form-urlencoded")]].concat();
        let address = control.http_address();
        http::request(address, "POST", "/console/login", &headers, b"token=sesame").unwrap()
    };
    for headers in [&[HTTPS][..], &[("Origin", "https://localhost")], &[ORIGIN, SAME_ORIGIN]] {
        let answer = log_in(headers);
        let is_secure = answer.header("set-cookie").is_some_and(|it| it.ends_with("; Secure"));
        assert!(is_secure, "{headers:?}: {answer:?}");
    }
    for headers in [&[ORIGIN][..], &[ORIGIN, ("Sec-Fetch-Site", "same-site")]] {
        let answer = log_in(headers);
        let names_both = [ORIGIN.1, "Host", "localhost"].iter().all(|it| answer.body.contains(it));
        assert!(answer.status == 403 && names_both, "{answer:?}");
    }

    let login = log_in(&[]);
    let (cookie, _) = login.header("set-cookie").unwrap().split_once(';').unwrap();
    let form = |headers: &[(&str, &str)]| {
        let headers = [headers, &[("Cookie", cookie)]].concat();
        control.send("GET", "/console/volumes/create", &headers, "")
    };
    assert_eq!(form(&[("Authorization", "Basic dTpw")]).status, 200);
    assert_eq!(form(&[("Authorization", "Bearer wrong")]).status, 303);
    let referer = ("Referer", "https://console.example:24443/console/volumes");
    for (headers, server) in [
        (&[HTTPS][..], "https://localhost"),
        (&[("Forwarded", r#"Proto=https;host="a.example:1", proto=http"#)], "https://a.example:1"),
        (&[referer, SAME_ORIGIN], ORIGIN.1),
        (&[referer], "http://localhost"),
    ] {
        let page = form(headers).body;
        assert!(page.contains(&format!("--server {server} ")), "{headers:?}: {page}");
    }
}
