//! Judges the answers of an S3 server.
//!
//! `object_store` takes each 404 for a missing object, and each XML document for a whole listing.
//! A missing bucket or the page of a proxy would then look like a repository without backups.

use reqwest::StatusCode;
use reqwest::header::{CONTENT_RANGE, HeaderMap};

use super::Settings;
use crate::store::{StoreError, StoreErrorKind};

/// The cause of an answer that is no success.
pub(super) fn refusal(status: StatusCode, body: &[u8], settings: &Settings) -> StoreError {
    use StoreErrorKind as Kind;

    let body = String::from_utf8_lossy(body);
    let [code, message] = ["Code", "Message"].map(|name| element(&body, name).unwrap_or_default());
    let said = format!("{} {code} {message}", status.as_u16());
    let mentions = |words: &[&str]| words.iter().any(|word| said.to_lowercase().contains(word));
    let full = (Kind::Full, "the bucket or its disk is full; free some space, or raise the quota");
    let (kind, cause) = match (status.as_u16(), code) {
        (404, "NoSuchKey") => (Kind::NotFound, "the object does not exist"),
        (_, "NoSuchBucket" | "InvalidBucketName") => {
            (Kind::NoStore, "the bucket does not exist; check its name, or create it")
        }
        (507, _) => full,
        (400 | 403, _) if mentions(&["quota"]) => full,
        (500.., _) if mentions(&["no space left"]) => full,
        (408 | 429 | 500 | 502.., _) | (_, "RequestTimeout" | "OperationAborted") => {
            (Kind::Unavailable, "the server is failing or overloaded; try again later")
        }
        (_, "AuthorizationHeaderMalformed" | "PermanentRedirect" | "InvalidRegion")
        | (_, "IllegalLocationConstraintException") => {
            (Kind::Settings, "the bucket is in another region; set AWS_REGION")
        }
        _ if mentions(&["tooskewed", "date is too old"]) => {
            (Kind::Settings, "the clocks of this machine and the server differ; set them")
        }
        (_, "ExpiredToken" | "InvalidToken") => {
            (Kind::Denied, "the temporary credentials are not valid; renew AWS_SESSION_TOKEN")
        }
        (401 | 403, _) => (
            Kind::Denied,
            "the credentials are wrong or lack this permission; check AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY",
        ),
        (300..400, _) | (_, "") => {
            (Kind::Settings, "no S3 server for the bucket is there; check AWS_ENDPOINT_URL")
        }
        _ => (Kind::Other, "the server refused the request"),
    };
    let said = settings.printable(&unescape(said.trim()));
    StoreError::new(kind, format!("{cause} (the server answered: {said})"))
}

/// Checks that `body` is a whole page of a listing, and leads to the next page if there is one.
pub(super) fn check_listing(body: &[u8]) -> Result<(), StoreError> {
    let body = String::from_utf8_lossy(body);
    let unusable =
        |problem| Err(StoreError::settings(format!("{problem}; check AWS_ENDPOINT_URL")));
    if !body.contains("<ListBucketResult") {
        unusable("the answer is no listing of a bucket")
    } else if !body.contains("</ListBucketResult>") {
        Err(cut_short())
    } else if element(&body, "IsTruncated") == Some("true")
        && element(&body, "NextContinuationToken").is_none_or(str::is_empty)
    {
        unusable("the server lists only a part of the bucket, because it lacks ListObjectsV2")
    } else {
        Ok(())
    }
}

/// Checks that `body` fills the announced range. Fewer bytes would look like a damaged object.
pub(super) fn check_range(headers: &HeaderMap, body: &[u8]) -> Result<(), StoreError> {
    let announced = || {
        let range = headers.get(CONTENT_RANGE)?.to_str().ok()?.strip_prefix("bytes ")?;
        let (first, last) = range.split_once('/')?.0.split_once('-')?;
        last.parse::<u64>().ok()?.checked_add(1)?.checked_sub(first.parse().ok()?)
    };
    match announced() {
        Some(length) if length == body.len() as u64 => Ok(()),
        Some(_) => Err(cut_short()),
        None => Err(StoreError::settings(
            "the answer is not the requested part of an object; check AWS_ENDPOINT_URL",
        )),
    }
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
