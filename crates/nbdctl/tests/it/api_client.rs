//! The crate `nbd-api-client`, which has no test program of its own.

use nbd_api_client::{Server, Url};

#[test]
fn addresses_are_normalized() {
    for text in ["http://[::1]:8090/", "http://[::1]:8090", "[::1]:8090"] {
        assert_eq!(text.parse::<Server>().unwrap().to_string(), "http://[::1]:8090");
    }
    let below = "http://console.example/nbd".parse::<Server>().unwrap();
    assert_eq!(below.to_string(), "http://console.example/nbd");
}

#[test]
fn a_tls_directory_makes_https_the_default() {
    let with = |has_tls| {
        let url = |text: &str| text.parse::<Server>().unwrap().with_default_scheme(has_tls);
        ["a:1", "http://a:1", "https://a:1"].map(|text| url(text).to_string())
    };
    assert_eq!(with(false), ["http://a:1", "http://a:1", "https://a:1"]);
    assert_eq!(with(true), ["https://a:1", "http://a:1", "https://a:1"]);
}

#[test]
fn invalid_addresses_are_rejected_with_a_reason() {
    for (text, reason) in [
        ("https://", "https://HOST:PORT"),
        ("ftp://x", "http://HOST:PORT"),
        ("", "http://HOST:PORT"),
        ("http://", "http://HOST:PORT"),
        ("http://:80", "http://HOST:PORT"),
        ("http://a b", "http://HOST:PORT"),
        ("http://a/?x=1", "http://HOST:PORT"),
        ("http://me:secret@a", "use a token"),
        ("http://a:99999999", "not a valid server address"),
    ] {
        let error = text.parse::<Server>().unwrap_err();
        assert!(error.contains(reason), "{text}: {error}");
    }
}

#[test]
fn names_are_encoded() {
    let url = Url::new("/volumes").then("a/b c%").with("label", "k=v&w").with("limit", 5);
    assert_eq!(url.text(), "/api/v1/volumes/a%2Fb%20c%25?label=k%3Dv%26w&limit=5");
    assert_eq!(Url::new("/volumes").then("..").text(), "/api/v1/volumes/%2E%2E");
    let none = Url::new("/x").with_some("a", None::<u32>);
    assert_eq!(none.text(), "/api/v1/x");
    assert_eq!(Url::new("/v").then("ä").text(), "/api/v1/v/%C3%A4");
}
