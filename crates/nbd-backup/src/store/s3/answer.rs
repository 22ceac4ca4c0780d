//! Judges the answers of an S3 server.
//!
//! `object_store` takes each 404 for a missing object, and each XML document for a whole listing.
//! A missing bucket or the page of a proxy would then look like a repository without backups.

use reqwest::header::{CONTENT_RANGE, HeaderMap};
use reqwest::{Method, StatusCode};

use super::settings::{Server, Settings};
use crate::limits::format::PACK_BYTES_MAX;
use crate::store::{StoreError, StoreErrorKind};

/// The storage classes of Amazon, Alibaba and Tencent whose objects need a request to be restored.
const ARCHIVE_CLASSES: [&str; 5] =
    ["GLACIER", "DEEP_ARCHIVE", "ARCHIVE", "ColdArchive", "DeepColdArchive"];

/// The cause of an answer that is no success.
pub(super) fn refusal(
    method: &Method,
    status: StatusCode,
    body: &[u8],
    settings: &Settings,
) -> StoreError {
    use StoreErrorKind as Kind;

    let body = String::from_utf8_lossy(body);
    let (code, said) = (element(&body, "Code").unwrap_or_default(), summary(status, &body));
    let mentions = |words: &[&str]| words.iter().any(|word| said.to_lowercase().contains(word));
    let (Server { source, proxy, .. }, keys) = (&settings.server, settings.credentials.origin());
    let full = (Kind::Full, "the bucket or its disk is full; free some space, or raise the quota");
    // An answer without a code may be that of the proxy.
    let proxy = proxy.as_ref().filter(|_| code.is_empty()).map(|proxy| {
        let (address, variable) = (proxy.address(), &proxy.variable);
        format!(
            "the proxy {address} may not reach the server; check {variable}, NO_PROXY and {source}"
        )
    });
    let (kind, cause): (_, &str) = match (status.as_u16(), code) {
        (404, "NoSuchKey") => (Kind::NotFound, "the object does not exist"),
        (_, "NoSuchBucket" | "InvalidBucketName") => {
            (Kind::NoStore, "the bucket does not exist; check its name, or create it")
        }
        (_, "InvalidObjectState") => (
            Kind::Unreadable,
            "the object is archived; restore it in the bucket, and remove the lifecycle rule",
        ),
        (507, _) => full,
        (400 | 403, _) if mentions(&["quota"]) => full,
        (500.., _) if mentions(&["no space left"]) => full,
        (413, _) | (_, "EntityTooLarge") => (
            Kind::Settings,
            &format!(
                "the upload is too large for the server or its proxy; raise their limit, because \
                 objects have up to about {} MiB",
                PACK_BYTES_MAX >> 20
            ),
        ),
        (407, _) => (
            Kind::Denied,
            "the proxy wants a user and a password; write http://USER:PASSWORD@HOST:PORT in \
             HTTP_PROXY",
        ),
        (408 | 429 | 500 | 502.., _) | (_, "RequestTimeout" | "OperationAborted") => (
            Kind::Unavailable,
            proxy.as_deref().unwrap_or("the server is failing or overloaded; try again later"),
        ),
        (_, "AuthorizationHeaderMalformed" | "PermanentRedirect" | "InvalidRegion")
        | (_, "IllegalLocationConstraintException") => {
            (Kind::Settings, "the bucket is in another region; set AWS_REGION")
        }
        _ if mentions(&["domainforbidden", "virtual host", "virtual-host", "virtual-style"]) => (
            Kind::Settings,
            "the server wants the bucket in the host name; set \
             AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true",
        ),
        _ if mentions(&["tooskewed", "date is too old"]) => {
            (Kind::Settings, "the clocks of this machine and the server differ; set them")
        }
        (_, "ExpiredToken" | "InvalidToken") => {
            (Kind::Denied, &format!("the temporary credentials are not valid; renew {keys}"))
        }
        (403, "AccessDenied") if method == Method::DELETE => (
            Kind::Denied,
            "these credentials lack the permission to delete it; use others, whose policy allows \
             s3:DeleteObject",
        ),
        (401 | 403, _) if proxy.is_none() => (
            Kind::Denied,
            &format!("the credentials are wrong or lack this permission; check {keys}"),
        ),
        (401 | 403, _) => (Kind::Denied, proxy.as_deref().unwrap_or_default()),
        (300..400, _) | (_, "") => {
            (Kind::Settings, &format!("no S3 server for the bucket is there; check {source}"))
        }
        _ => (Kind::Other, "the server refused the request"),
    };
    let said = settings.quote(status, &said);
    StoreError::new(kind, format!("{cause} (the server answered: {said})"))
}

/// The cause of an answer of `host` that has no credentials.
pub(super) fn refusal_of_role(
    status: StatusCode,
    body: &[u8],
    host: &str,
    settings: &Settings,
) -> StoreError {
    let (kind, advice) = match status.as_u16() {
        408 | 429 | 500.. => (StoreErrorKind::Unavailable, "try again later"),
        _ => (StoreErrorKind::Denied, "check that this machine or pod has the role"),
    };
    let said = settings.quote(status, &summary(status, &String::from_utf8_lossy(body)));
    StoreError::new(kind, format!("{host} answered {said}; {advice}"))
}

/// The keys in a listing whose objects are archived.
pub(super) fn archived_keys<'a>(
    listing: &'a str,
    server: &Server,
) -> impl Iterator<Item = &'a str> {
    // Google's class ARCHIVE is readable at once.
    let has_archives = !server.url.domain().is_some_and(|it| it.ends_with(".googleapis.com"));
    listing.split("<Contents>").skip(1).filter_map(move |entry| {
        let class = element(entry, "StorageClass").filter(|_| has_archives)?;
        let is_archived = ARCHIVE_CLASSES.iter().any(|it| it.eq_ignore_ascii_case(class));
        element(entry, "Key").filter(|_| is_archived)
    })
}

/// Checks that `body` is a whole page of a listing, and leads to the next page if there is one.
pub(super) fn check_listing(body: &str, server: &Server) -> Result<(), StoreError> {
    let unusable =
        |problem| Err(StoreError::settings(format!("{problem}; check {}", server.source)));
    if !body.contains("<ListBucketResult") {
        unusable("the answer is no listing of a bucket")
    } else if !body.contains("</ListBucketResult>") {
        Err(cut_short())
    } else if element(body, "IsTruncated") == Some("true")
        && element(body, "NextContinuationToken").is_none_or(str::is_empty)
    {
        unusable("the server lists only a part of the bucket, because it lacks ListObjectsV2")
    } else {
        Ok(())
    }
}

/// Checks that `body` fills the announced range. Fewer bytes would look like a damaged object.
pub(super) fn check_range(
    headers: &HeaderMap,
    body: &[u8],
    server: &Server,
) -> Result<(), StoreError> {
    let announced = || {
        let range = headers.get(CONTENT_RANGE)?.to_str().ok()?.strip_prefix("bytes ")?;
        let (first, last) = range.split_once('/')?.0.split_once('-')?;
        last.parse::<u64>().ok()?.checked_add(1)?.checked_sub(first.parse().ok()?)
    };
    match announced() {
        Some(length) if length == body.len() as u64 => Ok(()),
        Some(_) => Err(cut_short()),
        None => Err(StoreError::settings(format!(
            "the answer is not the requested part of an object; check {}",
            server.source
        ))),
    }
}

/// The status, the code and the message of an answer.
fn summary(status: StatusCode, body: &str) -> String {
    let [code, message] = ["Code", "Message"].map(|name| element(body, name).unwrap_or_default());
    unescape(format!("{} {code} {message}", status.as_u16()).trim())
}

fn cut_short() -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, "the answer is incomplete; check the network")
}

/// The text of the first element `name`. XML escapes each `<` in a text, so a search is enough.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim())
}

fn unescape(text: &str) -> String {
    [
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&quot;", "\""),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ]
    .iter()
    .fold(text.to_owned(), |text, (entity, character)| text.replace(entity, character))
}
