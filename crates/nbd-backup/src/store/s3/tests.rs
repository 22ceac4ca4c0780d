//! The S3 store against a server on loopback that sends prepared answers.

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::Instant;

use super::*;
use crate::store::StoreErrorKind as Kind;
use crate::store::limits::{RETRY_TIME, SILENCE_MAX};

/// Each credential contains the word "hidden".
fn settings(name: &str, value: &str) -> Result<Settings, StoreError> {
    let variables = [
        (name, value),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1"),
        ("AWS_ACCESS_KEY_ID", "hidden-id\r\n"),
        ("AWS_SECRET_ACCESS_KEY", "hidden-secret"),
        ("AWS_SESSION_TOKEN", "hidden-token"),
    ];
    let find = |name: &str| variables.iter().find(|set| set.0 == name).map(|set| set.1.into());
    Settings::read("bucket", Variables(&find))
}

fn store_at(endpoint: &str) -> S3Store {
    S3Store::open("prod", settings("AWS_ENDPOINT_URL", endpoint).unwrap(), None).unwrap()
}

async fn listen(scheme: &str) -> (S3Store, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (store_at(&format!("{scheme}://{}", listener.local_addr().unwrap())), listener)
}

/// A store whose server sends `answers` in turn, and the requests that the server has got.
async fn scripted(answers: Vec<String>) -> (S3Store, Arc<Mutex<Vec<String>>>) {
    let (store, listener) = listen("http").await;
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&requests);
    tokio::spawn(async move {
        for answer in answers.into_iter().chain(std::iter::repeat(refusal(400, "Unexpected", ""))) {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut request = String::new();
            while stream.read_line(&mut request).await.unwrap() > 2 {}
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: "));
            let length = length.map_or(0, |length| length.parse().unwrap());
            (&mut stream).take(length).read_to_string(&mut request).await.unwrap();
            log.lock().push(request);
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    (store, requests)
}

fn answer(status: u16, headers: &str, body: &str) -> String {
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\netag: \"1\"\r\n{headers}\r\n{body}")
}

fn refusal(status: u16, code: &str, message: &str) -> String {
    answer(status, "", &format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
}

fn page(keys: Range<u32>, end: &str) -> String {
    let fields = "<Size>7</Size><LastModified>2026-01-02T03:04:05.678Z</LastModified>";
    let keys = keys.map(|key| format!("<Contents><Key>prod/v/{key}</Key>{fields}</Contents>"));
    let keys = keys.collect::<Vec<_>>().concat();
    answer(200, "", &format!("<ListBucketResult>{keys}{end}</ListBucketResult>"))
}

#[tokio::test]
async fn an_upload_is_repeated_after_overload_and_a_lost_answer() {
    let failures = [refusal(500, "InternalError", ""), answer(429, "", ""), String::new()];
    let (store, requests) = scripted([&failures[..], &[answer(200, "", "")]].concat()).await;
    store.put("v/a", "content".into()).await.unwrap();
    assert_eq!(requests.lock().len(), 4);
    for request in requests.lock().iter() {
        assert!(request.starts_with("PUT /bucket/prod/v/a ") && request.ends_with("content"));
    }
}

#[tokio::test]
async fn a_read_is_short_only_past_the_end_of_the_object() {
    let range = "content-range: bytes 3-6/7\r\n";
    let (store, _) = scripted(vec![
        answer(206, &format!("{range}content-length: 4\r\n"), "te"),
        answer(206, range, "te"),
        answer(206, &format!("{range}content-length: 4\r\n"), "tent"),
        refusal(416, "InvalidRange", ""),
    ])
    .await;
    assert_eq!(store.get_range("v/a", 3..100).await.unwrap(), "tent");
    assert_eq!(store.get_range("v/a", 7..100).await.unwrap(), "");
}

/// Like [`scripted`], but each first attempt uses up the time for retries.
async fn out_of_time(answers: &[&String]) -> S3Store {
    let (store, _) = scripted(answers.iter().copied().cloned().collect()).await;
    let mut settings = settings("", "").unwrap();
    (settings.server, settings.retry_time) = (store.settings.server.clone(), Duration::ZERO);
    S3Store::open("prod", settings, None).unwrap()
}

fn one_byte() -> String {
    answer(206, "content-range: bytes 0-0/1\r\ncontent-length: 1\r\n", "{")
}

#[tokio::test]
async fn an_upload_that_fails_late_is_repeated() {
    let store = out_of_time(&[&answer(503, "", ""), &one_byte(), &answer(200, "", "")]).await;
    store.put("v/a", "content".into()).await.unwrap();
}

#[tokio::test]
async fn an_object_is_unreadable_only_while_another_one_is_readable() {
    let (bad, good) = (&answer(500, "", ""), &one_byte());
    for (answers, expected) in [
        (&[bad, good, good][..], None),
        (&[bad, bad, bad, bad], Some(Kind::Unavailable)),
        (&[bad, good, bad, bad, bad, bad, bad, bad], Some(Kind::Unavailable)),
        (&[bad, good, bad, bad, bad, good], Some(Kind::Unreadable)),
    ] {
        let result = out_of_time(answers).await.get_range("v/a", 0..1).await;
        assert_eq!(result.err().map(|error| error.kind()), expected);
    }
}

#[tokio::test]
async fn a_listing_has_all_pages_although_one_breaks_off() {
    let more = "<IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>";
    let last = page(1000..1010, "");
    let answers = vec![page(0..1000, more), refusal(503, "SlowDown", ""), last[..400].into(), last];
    let (store, requests) = scripted(answers).await;
    let objects = store.list("v").await.unwrap();
    let modified = "2026-01-02T03:04:05.678Z".parse().unwrap();
    assert_eq!(objects[1009..], [Object { path: "v/1009".into(), size: 7, modified }]);
    assert!(requests.lock()[3].contains("continuation-token=t&list-type=2&prefix=prod%2Fv%2F "));
}

#[tokio::test]
async fn no_other_answer_passes_for_a_listing() {
    for answer in [
        answer(200, "", "<html><body>Please log in</body></html>"),
        refusal(404, "NoSuchBucket", ""),
        page(0..3, "<IsTruncated>true</IsTruncated>"),
        page(0..3, &" ".repeat(9 << 20)),
    ] {
        let (store, _) = scripted(vec![answer; 2]).await;
        store.list("v").await.unwrap_err();
        store.list_directories("").await.unwrap_err();
    }
}

#[tokio::test]
async fn a_refusal_names_its_cause_at_once_and_no_credential() {
    let echo = "hidden-id hidden-secret hidden-token \x1b[2J";
    for (answer, kind, words) in [
        (refusal(404, "NoSuchKey", ""), Kind::NotFound, "object does not exist"),
        (refusal(404, "NoSuchBucket", ""), Kind::NoStore, "bucket does not exist"),
        (answer(404, "", "<html>"), Kind::Settings, "AWS_ENDPOINT_URL"),
        (answer(302, "location: /login\r\n", ""), Kind::Settings, "AWS_ENDPOINT_URL"),
        (refusal(403, "SignatureDoesNotMatch", echo), Kind::Denied, "AWS_SECRET_ACCESS_KEY"),
        (refusal(400, "ExpiredToken", ""), Kind::Denied, "AWS_SESSION_TOKEN"),
        (refusal(403, "RequestTimeTooSkewed", ""), Kind::Settings, "clocks"),
        (refusal(301, "PermanentRedirect", ""), Kind::Settings, "AWS_REGION"),
        (refusal(507, "XMinioStorageFull", ""), Kind::Full, "is full"),
        (answer(413, "", "<html>"), Kind::Settings, "up to about 32 MiB"),
        (answer(407, "", ""), Kind::Denied, "the proxy wants"),
        (refusal(403, "InvalidObjectState", ""), Kind::Unreadable, "is archived"),
        (refusal(403, "SecondLevelDomainForbidden", ""), Kind::Settings, "HOSTED_STYLE"),
        (refusal(403, "PathStyleDomainForbidden", ""), Kind::Settings, "HOSTED_STYLE"),
        (refusal(403, "QuotaExceeded", ""), Kind::Full, "is full"),
    ] {
        let (store, _) = scripted(vec![answer; 2]).await;
        let error = store.get_range("v/a", 0..1).await.unwrap_err();
        let text = format!("{error} {store:?}");
        assert_eq!(error.kind(), kind, "{text}");
        assert!(text.contains("s3://bucket/prod/v/a") && text.contains(words), "{text}");
        assert!(!text.contains("hidden") && !text.contains('\x1b'), "{text}");
        assert_eq!(store.delete("v/a").await.is_ok(), kind == Kind::NotFound);
    }
}

#[tokio::test]
async fn a_closed_port_is_not_retried_for_long() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (address, start) = (closed.local_addr().unwrap(), Instant::now());
    let error = store_at(&format!("http://{address}")).list("").await.unwrap_err().to_string();
    assert!(error.contains(&format!("cannot reach {address}: Connection refused")), "{error}");
    assert!(start.elapsed() < RETRY_TIME / 2);
}

#[tokio::test]
async fn a_large_upload_gets_more_time_but_not_forever() {
    let (store, listener) = listen("http").await;
    let start = Instant::now();
    let (result, _stream) = tokio::join!(store.put("a", vec![0; 4 << 20].into()), async {
        let mut stream = listener.accept().await.unwrap().0;
        stream.read_u8().await.unwrap();
        tokio::time::pause();
        stream
    });
    assert!(result.unwrap_err().to_string().contains("no answer for"));
    assert!(start.elapsed() > 5 * SILENCE_MAX);
}

#[tokio::test]
async fn https_to_a_plain_server_is_a_tls_error() {
    let (store, listener) = listen("https").await;
    let (result, _stream) = tokio::join!(store.list(""), async {
        let mut stream = listener.accept().await.unwrap().0;
        stream.write_all(answer(400, "", "").as_bytes()).await.unwrap();
        stream
    });
    assert_eq!(result.unwrap_err().kind(), Kind::Tls);
}

#[test]
fn a_bad_variable_is_named_without_its_value() {
    for (name, value) in [
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_SECRET_ACCESS_KEY", " "),
        ("AWS_SESSION_TOKEN", "hidden\ntoken"),
        ("AWS_REGION", "a/b"),
        ("AWS_DEFAULT_REGION", "a/b"),
        ("AWS_ENDPOINT_URL_S3", "localhost:9000"),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "hidden"),
        ("HTTP_PROXY", "socks5://user:hidden@localhost"),
        ("NBDCTL_S3_ROLE", "hidden"),
        ("AWS_ENDPOINT_URL", "localhost:9000"),
        ("AWS_ENDPOINT_URL", "http://user:hidden@localhost"),
    ] {
        let error = settings(name, value).unwrap_err().to_string();
        assert!(error.starts_with(name) && !error.contains("hidden"), "{error}");
    }
}

#[tokio::test]
async fn an_upload_has_a_signed_checksum() {
    let (store, requests) = scripted(vec![answer(200, "", "")]).await;
    store.put("v/a", "abc".into()).await.unwrap();
    let request = &requests.lock()[0];
    assert!(request.contains("content-md5: kAFQmDzST7DWlj99KOF/cg==\r\n"), "{request}");
    assert!(request.contains("SignedHeaders=content-md5;"), "{request}");
}

#[tokio::test]
async fn status_200_passes_only_with_the_requested_range() {
    let part = |range| answer(200, &format!("{range}content-length: 2\r\n"), "te");
    let ranges = ["content-range: bytes 3-4/7\r\n", "content-range: bytes 0-1/7\r\n", ""];
    let (store, _) = scripted(ranges.map(part).into()).await;
    assert_eq!(store.get_range("v/a", 3..5).await.unwrap(), "te");
    store.get_range("v/a", 3..5).await.unwrap_err();
    store.get_range("v/a", 3..5).await.unwrap_err();
}

/// Reads settings, and sends no request. `~/.aws/config` has the text `config`.
fn with_config(config: &str, variables: &str) -> Result<Settings, StoreError> {
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join(".aws")).unwrap();
    std::fs::write(home.path().join(".aws/config"), config).unwrap();
    let variables = variables.replace("KEYS", "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b");
    let find = |name: &str| match name {
        "HOME" => Some(home.path().into()),
        _ => Some(variables.split(' ').find_map(|it| it.strip_prefix(&format!("{name}=")))?.into()),
    };
    Settings::read("bucket", Variables(&find))
}

#[test]
fn settings_have_the_precedence_of_other_programs() {
    let config = "\u{feff}[default]\r\nregion = eu-1 # Home\r\n; A comment\r\n\
        [profile a]\naws_access_key_id=a\naws_secret_access_key=b\nendpoint_url = http://a\n\
        s3 =\n  addressing_style = virtual\nREGION: eu-2\n\
        [profile b] # Ours\n  endpoint_url = http://a\n  services = ours\n\
        [services ours]\nsts =\n  endpoint_url = http://c\ns3 =\n  endpoint_url = http://b/s3/\n";
    for (variables, url, region) in [
        ("KEYS", "https://bucket.s3.eu-1.amazonaws.com", "eu-1"),
        ("KEYS AWS_DEFAULT_REGION=x", "https://bucket.s3.x.amazonaws.com", "x"),
        ("KEYS AWS_DEFAULT_REGION=x AWS_REGION=y", "https://bucket.s3.y.amazonaws.com", "y"),
        ("KEYS AWS_ENDPOINT=http://e", "http://e/bucket", "us-east-1"),
        (
            "KEYS AWS_ENDPOINT_URL=http://e AWS_ENDPOINT_URL_S3=http://f",
            "http://f/bucket",
            "us-east-1",
        ),
        ("KEYS AWS_PROFILE=b", "http://b/s3/bucket", "us-east-1"),
        ("AWS_PROFILE=a", "http://bucket.a", "eu-2"),
        ("AWS_PROFILE=a AWS_ENDPOINT=http://bucket.e", "http://bucket.e", "eu-2"),
        ("AWS_PROFILE=a AWS_VIRTUAL_HOSTED_STYLE_REQUEST=false", "http://a/bucket", "eu-2"),
    ] {
        let settings = with_config(config, variables).unwrap();
        assert_eq!((settings.server.base(), &*settings.region), (url, region), "{variables}");
    }
}

#[test]
fn missing_credentials_select_no_role() {
    for (config, variables, words) in [
        ("", "", "NBDCTL_S3_ROLE"),
        ("", "AWS_ROLE_ARN=a AWS_WEB_IDENTITY_TOKEN_FILE=b", "NBDCTL_S3_ROLE"),
        ("", "NBDCTL_S3_ROLE=web-identity", "AWS_WEB_IDENTITY_TOKEN_FILE is not set"),
        ("", "NBDCTL_S3_ROLE=container", "AWS_CONTAINER_CREDENTIALS_FULL_URI is not set"),
        ("", "AWS_PROFILE=typo", "no profile \"typo\""),
        ("[default]\nsso_session = a", "", "sso_session of the profile \"default\" is not supp"),
        ("[default]\nhidden", "", "line 2 is neither"),
    ] {
        let error = with_config(config, variables).unwrap_err().to_string();
        assert!(error.contains(words) && !error.contains("hidden"), "{error}");
    }
    with_config("broken", "KEYS").unwrap();
}

#[test]
fn an_unusable_profile_does_not_select_amazon() {
    for (config, words) in [
        ("[profile other]", "no profile \"ours\""),
        ("[ours]\nendpoint_url = http://a", "no profile \"ours\""),
        ("[profile ours]\nendpoint_url = http://a\nbroken", "line 3 is neither"),
        ("[\0p\0", "UTF-8"),
    ] {
        let error = with_config(config, "KEYS AWS_PROFILE=ours").unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
        with_config(config, "KEYS AWS_PROFILE=ours AWS_ENDPOINT_URL=http://e").unwrap();
    }
}

#[test]
fn no_proxy_has_the_forms_of_other_programs() {
    for (server, list, is_direct) in [
        ("https://s3.example.com", "a,.example.com", true),
        ("https://s3.example.com", "*.example.com", true),
        ("https://s3.example.com", "ample.com,", false),
        ("https://s3.example.com:9000", "s3.example.com:9000", true),
        ("https://s3.example.com:9000", "s3.example.com:80", false),
        ("https://10.0.0.1", "10.0.0.0/8", true),
        ("https://10.0.0.1", "*", true),
        ("https://[::1]:9000", "[::1]:9000", true),
        ("http://s3.example.com", "", true),
    ] {
        let variables =
            format!("KEYS AWS_ENDPOINT_URL={server} https_proxy=p:3128 NO_PROXY={list}");
        let proxy = with_config("", &variables).unwrap().server.proxy;
        assert_eq!(proxy.is_none(), is_direct, "{variables}");
    }
}

#[tokio::test]
async fn a_service_repeats_nothing_from_the_body_of_an_answer() {
    let bad_key = page(0..1, "").replace("prod/v/0", "prod//private");
    let (server, _) = scripted(vec![refusal(403, "private", "private"), bad_key]).await;
    let mut settings = settings("", "").unwrap();
    (settings.server, settings.is_for_service) = (server.settings.server.clone(), true);
    let store = S3Store::open("prod", settings, None).unwrap();
    for expected in ["403", "not valid"] {
        let error = store.list("v").await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("private"), "{error}");
    }
}
